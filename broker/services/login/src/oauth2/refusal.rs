//! The reasons for refusing a token. Their texts are for the operator, and never quote the token.

use jsonwebtoken::Algorithm;
use warren_machines::auth::DenialReason;

use super::TOKEN_BYTES_MAX;
use super::claims::{NAME_BYTES_MAX, SCOPES_MAX};

/// Why a token is refused: for its form, its header, its signature or its claims.
#[derive(Debug, thiserror::Error)]
pub(super) enum TokenRefusal {
    #[error("the token has more than {TOKEN_BYTES_MAX} bytes")]
    TooLarge,
    #[error("the token has a line break, a space, quotes or another word around it")]
    SurroundingText,
    #[error("the password is not a JSON Web Token")]
    NotAToken,

    #[error("the token is unsigned, or its algorithm or header is unknown")]
    UnknownHeader,
    #[error("the token's algorithm {0:?} is not in oauth2.algorithms")]
    AlgorithmNotAllowed(Algorithm),
    #[error("the token's header demands an extension with crit")]
    CriticalExtension,

    #[error("the token names no key, and oauth2.default_key is not set")]
    NoKeyId,
    #[error("the token's key {id:?} is unknown; see oauth2.issuer, jwks_uri and signing_keys")]
    UnknownKey { id: String },
    #[error("the token names {algorithm:?}, but the key {id:?} is for {key_algorithms:?}")]
    WrongAlgorithm {
        algorithm: Algorithm,
        id: String,
        key_algorithms: Vec<Algorithm>,
    },
    #[error("the token's signature is not valid for the key {id:?}")]
    InvalidSignature { id: String },

    #[error("the token's claims are not a JSON object")]
    ClaimsNotAnObject,
    #[error("the token's audience {audience:?} lacks {expected:?} (oauth2.resource_server_id)")]
    WrongAudience {
        audience: Vec<String>,
        expected: String,
    },
    #[error("the token's issuer {issuer:?} is not {expected:?} (oauth2.issuer)")]
    WrongIssuer { issuer: String, expected: String },
    #[error("the token's {claim} is not a number")]
    TimeNotANumber { claim: &'static str },
    #[error("the token is not valid for another {early_s} s by this node's clock (nbf)")]
    NotYetValid { early_s: u64 },
    #[error("the token expired {late_s} s ago by this node's clock")]
    Expired { late_s: u64 },
    #[error("the token has no exp (oauth2.require_exp)")]
    NoExpiry,
    #[error("the name in {claim} has control characters or over {NAME_BYTES_MAX} bytes")]
    InvalidName { claim: String },
    #[error("the token has more than {SCOPES_MAX} scopes")]
    TooManyScopes,
}

impl From<TokenRefusal> for DenialReason {
    fn from(refusal: TokenRefusal) -> Self {
        Self::Refused(refusal.to_string())
    }
}

//! The contract of an operation.

use schemars::JsonSchema;
use serde::de::DeserializeOwned;

use crate::{Access, Caller, Details, Failure, Reply, Scope};

/// Something that an operator, a script or the console can ask of a node.
///
/// The implementing struct is the request. Its doc comment and those of its fields are the texts of
/// the OpenAPI description. A field is required unless it is an `Option` or has a default.
///
/// A request ignores unknown fields, so that the tool and the node may have different versions. But
/// a request that destroys something has `#[serde(deny_unknown_fields)]`: an unknown field may be a
/// misspelled condition, or one that only a newer build knows.
///
/// Fronts do not call [`Operation::run`]. They call [`Handlers`](crate::Handlers), which checks the
/// caller's access, hides the rows of other tenants, and writes the audit trail.
pub trait Operation: DeserializeOwned + JsonSchema + 'static {
    /// The name on the cluster port and in the audit trail: that of rabbitmqctl's command, if there
    /// is one.
    const NAME: &'static str;

    /// Who may call the operation.
    const ACCESS: Access;

    /// Whether the cluster port first waits until this node has the latest metadata. Probes do not,
    /// because they must answer on a node that lags.
    const WAITS_FOR_METADATA: bool = true;

    /// Whether the cluster port drops the operation when the tool disconnects, as it does when an
    /// operator interrupts it. Other operations run to their end.
    const STOPS_WITH_TOOL: bool = false;

    type Reply: Reply;

    /// The state that the handler works with.
    type Service: Clone + Send + Sync + 'static;

    /// The virtual hosts that this request is about.
    fn scope(&self) -> Scope<'_>;

    /// Whether this request changes something, and what the audit trail says about it.
    fn effect(&self) -> Effect;

    /// The handler. The caller has passed [`Self::ACCESS`] and [`Self::scope`].
    fn run(
        self,
        service: &Self::Service,
        caller: &Caller,
    ) -> impl Future<Output = Result<Self::Reply, Failure>>;
}

/// What a request does to the broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// It changes nothing, and leaves no line in the audit trail.
    Reads,
    /// It changes topology, messages, settings, connections or the cluster.
    Changes(Details),
    /// It changes who may log in or what they may do. The audit trail keeps these apart, so that
    /// other changes cannot push them out.
    ChangesAccess(Details),
}

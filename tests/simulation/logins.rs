//! Clients from outside the user table. Their backends are slow, refuse and fail, and their tokens
//! expire, for as long as the other faults last. Each session is watched: it must do nothing
//! without a grant or after its expiry, and keep no consumer without a lease.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;

use warren_machines::auth::scopes::Scopes;
use warren_machines::auth::{
    BackendKind, DenialReason, ExternalAuthorization, PermissionCheck, PermissionSource, Principal,
};
use warren_machines::metadata::{Access, Change};
use warren_session::logins::LoginError;
use warren_session::session::{
    CheckPurpose, Completion, DriveSession as _, Effect, Phase, Protocol,
};

use crate::mutation::Mutation;
use crate::random::Random;

/// The seeds from this one on have such clients.
pub(crate) const FIRST_SEED: u64 = 1_000_000_000_000;

thread_local! {
    /// The clock of sessions and of leases, which has no skew.
    pub(crate) static WALL_MS: Cell<u64> = const { Cell::new(0) };
}

/// One session's backends.
pub(crate) struct Backends {
    random: Random,
    faulty_ms: u64,
    mutation: Option<Mutation>,
    has_token: bool,
    is_remote: bool,
    ttl_ms: u64,
    /// With the time at which each is answered.
    calls: Vec<(u64, Effect)>,
    expires_ms: Option<u64>,
    /// The questions that were granted and not refused since.
    granted: Vec<PermissionCheck>,
    /// Whether a queue may be read, and which ones may be declared. A request in progress outlives
    /// a revocation.
    may_read: bool,
    may_declare: BTreeSet<String>,
    /// False from a review's no for a queue until the next yes.
    may_consume: bool,
    /// Whether an exchange was granted at any time since the last check.
    may_write: bool,
    unconfirmed: u64,
}

impl Backends {
    pub(crate) fn new(mut random: Random, faulty_ms: u64, mutation: Option<Mutation>) -> Self {
        let (has_token, is_remote) =
            *random.pick(&[(true, false), (false, true), (false, true), (true, true)]);
        Self {
            ttl_ms: *random.pick(&[0, 50, 15_000]),
            random,
            faulty_ms,
            mutation,
            has_token,
            is_remote,
            calls: Vec::new(),
            expires_ms: None,
            granted: Vec::new(),
            may_read: false,
            may_consume: true,
            may_declare: BTreeSet::new(),
            may_write: false,
            unconfirmed: 0,
        }
    }

    fn fault(&mut self, per_10_000: u64) -> bool {
        WALL_MS.get() < self.faulty_ms && self.random.chance(per_10_000)
    }

    /// Takes an effect that is for a backend. Checks and returns any other.
    pub(crate) fn take(&mut self, effect: Effect) -> Option<Effect> {
        if let Effect::ProposeChange(_, change) = &effect
            && let Change::DeclareQueue(declare) = &**change
        {
            assert!(
                !self.is_remote || self.may_declare.contains(&*declare.name),
                "a declaration without a grant"
            );
        }
        let (Effect::LogIn(_) | Effect::RenewToken(..) | Effect::CheckPermission(_)) = effect
        else {
            return Some(effect);
        };
        let delay_ms_max = if self.fault(500) { 2_000 } else { 5 };
        if !(self.mutation == Some(Mutation::LosesAnswers) && self.fault(1_000)) {
            self.calls
                .push((WALL_MS.get() + self.random.from(1, delay_ms_max), effect));
        }
        None
    }

    /// Passes on the answers that are due. Now and then it renews the token in the client's place.
    /// Returns whether a review was refused a queue, so that the client loses what it holds.
    pub(crate) fn answer(&mut self, core: &mut dyn Protocol) -> bool {
        let mut has_revoked = false;
        while let Some(at) = self
            .calls
            .iter()
            .position(|(due_ms, _)| *due_ms <= WALL_MS.get())
        {
            let completion = match self.calls.remove(at).1 {
                Effect::CheckPermission(asking) => {
                    let mut answer = self.decide(&asking.permission);
                    let is_refused = asking.purpose == CheckPurpose::Review
                        && matches!(answer, Err(DenialReason::Refused(_)));
                    if let PermissionCheck::Queue(Access::Read, _) = asking.permission {
                        self.may_consume = !is_refused && (self.may_consume || answer.is_ok());
                        has_revoked |= is_refused;
                    }
                    if is_refused && self.mutation == Some(Mutation::KeepsConsumers) {
                        answer = Ok(());
                    }
                    Completion::CheckPermission(asking, answer, self.ttl_ms)
                }
                Effect::LogIn(_) => Completion::LogIn(self.log_in()),
                _ => Completion::RenewToken(self.log_in()),
            };
            core.with_session(|session| session.on_effect_completed(completion));
        }
        if core.session().phase() == Phase::Running
            && core.session().may_execute_frames()
            && self.fault(30)
        {
            core.with_session(|session| session.renew_token(b"token", false));
        }
        has_revoked
    }

    fn log_in(&mut self) -> Result<Arc<Principal>, LoginError> {
        if self.fault(200) {
            return Err(LoginError::UserTable(DenialReason::Refused(
                "refused".into(),
            )));
        }
        // A new token never ends before its predecessor, which stays in force while questions about
        // it are open.
        let lifetime_ms = if self.fault(10_000) {
            self.random.from(1, 5_000)
        } else {
            3_600_000
        };
        self.expires_ms = self
            .has_token
            .then_some(WALL_MS.get() + lifetime_ms)
            .max(self.expires_ms);
        let excess_ms = if self.mutation == Some(Mutation::ExtendsTokens) {
            100
        } else {
            0
        };
        let backend = BackendKind::Http;
        let subject = String::new();
        let rights = if self.is_remote {
            PermissionSource::Remote(ExternalAuthorization {
                backend,
                subject,
                password: None,
                allows_resources: false,
                allows_topics: false,
            })
        } else {
            PermissionSource::Scopes(Scopes::parse(
                ["configure:*/*", "write:*/*/*", "read:*/*/*"],
                |_| None,
            ))
        };
        let authn = if self.has_token {
            BackendKind::OAuth2
        } else {
            backend
        };
        let expires_ms = self.expires_ms.map(|expires_ms| expires_ms + excess_ms);
        // The local user of this name may do everything.
        Ok(Arc::new(Principal {
            authn,
            expires_ms,
            rights,
            ..Principal::internal_user("guest".into())
        }))
    }

    fn decide(&mut self, question: &PermissionCheck) -> Result<(), DenialReason> {
        let failed = Err(DenialReason::NoUsableAnswer("down".into()));
        if self.fault(300) {
            return if self.mutation == Some(Mutation::FailsOpen) {
                Ok(())
            } else {
                failed
            };
        }
        self.granted.retain(|granted| granted != question);
        if self.fault(200) {
            return if self.mutation == Some(Mutation::NeverRevokes) {
                failed
            } else {
                Err(DenialReason::Refused("no".into()))
            };
        }
        match question {
            PermissionCheck::Queue(Access::Read, _) => self.may_read = true,
            PermissionCheck::Queue(Access::Configure, name) => {
                self.may_declare.insert(name.clone());
            }
            PermissionCheck::Exchange(Access::Write, _) => self.may_write = true,
            _ => {}
        }
        self.granted.push(question.clone());
        Ok(())
    }

    /// Checks the session after a turn. Returns when the next answer is due.
    pub(crate) fn check(&mut self, core: &dyn Protocol) -> Option<u64> {
        if let Some(expires_ms) = self
            .expires_ms
            .filter(|_| core.session().phase().reports_errors_to_client())
        {
            assert!(
                WALL_MS.get() < expires_ms,
                "a session has outlived its token"
            );
            let latest_ms = core.session().now_ms() + expires_ms - WALL_MS.get();
            assert!(
                core.next_tick_at_ms().is_some_and(|ms| ms <= latest_ms),
                "a session sleeps through its expiry"
            );
        }
        if self.is_remote {
            let gauges = core
                .describe()
                .channels
                .first()
                .map(|channel| channel.gauges)
                .unwrap_or_default();
            assert!(
                self.may_read || gauges.messages_unacknowledged == 0,
                "a delivery without a grant"
            );
            assert!(
                self.may_write || gauges.messages_unconfirmed <= self.unconfirmed,
                "a publish without a grant"
            );
            let is_waiting = !self.calls.is_empty();
            assert!(
                self.may_consume || is_waiting || gauges.consumers == 0,
                "a consumer has outlived its permission"
            );
            let latest_ms = core.session().now_ms() + self.ttl_ms.max(1_000);
            let is_watched = is_waiting || core.next_tick_at_ms().is_some_and(|ms| ms <= latest_ms);
            assert!(
                is_watched || gauges.consumers == 0,
                "a consumer sleeps through the end of its lease"
            );
            self.unconfirmed = gauges.messages_unconfirmed;
            self.may_write = self
                .granted
                .iter()
                .any(|granted| matches!(granted, PermissionCheck::Exchange(Access::Write, _)));
        }
        self.calls.iter().map(|(due_ms, _)| *due_ms).min()
    }
}

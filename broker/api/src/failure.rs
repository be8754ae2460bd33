//! Why a request has failed. The command line maps the cause to an exit status, the HTTP API to an
//! HTTP status.

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub kind: Cause,
    pub text: String,
    pub hint: Hint,
}

/// What may help, for a front to say in its own words. The numbers are codes on the cluster port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hint {
    Nothing = 0,
    /// The request's virtual host has no object of that name, but another one may.
    OtherVhost = 1,
    /// The caller lacks a permission, although the cause says otherwise, as RabbitMQ's does.
    Permission = 2,
    /// The node cannot admit another one now, but has or may have a cluster.
    MayHaveCluster = 3,
    /// The node is a cluster of one without data of its own.
    UnusedLoneNode = 4,
}

impl Hint {
    /// The hint of a failure that a node has sent.
    pub fn from_code(code: u32) -> Self {
        let mut hints = [
            Self::OtherVhost,
            Self::Permission,
            Self::MayHaveCluster,
            Self::UnusedLoneNode,
        ]
        .into_iter();
        hints
            .find(|hint| *hint as u32 == code)
            .unwrap_or(Self::Nothing)
    }
}

/// The numbers are codes on the cluster port. Those from 64 on are sysexits, in which the port
/// reports its own errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A rule forbids the request. rabbitmqctl has another exit status for this than for
    /// [`Self::Invalid`].
    Refused = 1,
    /// The caller cannot connect to the node, or the connection has broken.
    Unreachable = 2,
    /// The caller has stopped waiting.
    TimedOut = 3,
    /// The object to read or delete does not exist. The HTTP API does not show the text.
    NotFound = 4,
    /// The object to change or use does not exist, or the caller must not know of it.
    Missing = 5,
    /// The caller lacks a tag or a permission.
    NotAuthorised = 6,
    /// The parameters that ask for samples of statistics are invalid.
    InvalidRange = 7,
    /// The request is malformed, or does not suit the node's state.
    Usage = 64,
    /// A named object does not exist, or the input is invalid.
    Invalid = 65,
    NoUser = 67,
    /// The node cannot reach something that it needs, such as a majority.
    Unavailable = 69,
    /// No other cause fits.
    Failed = 70,
    /// Not ready yet: try again.
    Temporary = 75,
    /// The caller belongs to another cluster, or has another secret.
    Denied = 77,
    /// The caller's configuration is unusable.
    Config = 78,
}

impl Cause {
    /// The cause of a failure that a node has sent.
    pub fn from_code(code: u32) -> Self {
        let sent = [
            Self::Refused,
            Self::NotFound,
            Self::Missing,
            Self::NotAuthorised,
            Self::InvalidRange,
            Self::Usage,
            Self::Invalid,
            Self::NoUser,
            Self::Unavailable,
            Self::Temporary,
            Self::Denied,
        ];
        sent.into_iter()
            .find(|cause| *cause as u32 == code)
            .unwrap_or(Self::Failed)
    }
}

impl Failure {
    pub fn new(kind: Cause, text: impl Into<String>) -> Self {
        Self {
            kind,
            text: text.into(),
            hint: Hint::Nothing,
        }
    }

    #[must_use]
    pub fn with_hint(self, hint: Hint) -> Self {
        Self { hint, ..self }
    }

    pub fn invalid(text: impl Into<String>) -> Self {
        Self::new(Cause::Invalid, text)
    }

    pub fn refused(text: impl Into<String>) -> Self {
        Self::new(Cause::Refused, text)
    }

    pub fn not_found() -> Self {
        Self::new(Cause::NotFound, "Not Found")
    }

    pub fn missing(text: impl Into<String>) -> Self {
        Self::new(Cause::Missing, text)
    }

    pub fn not_authorised(text: impl Into<String>) -> Self {
        Self::new(Cause::NotAuthorised, text)
    }

    /// The failure of a request that needs a majority and does not get one.
    pub fn unavailable() -> Self {
        Self::new(
            Cause::Unavailable,
            "no majority of the cluster answered in time",
        )
    }

    /// The failure of a request that a stopped node cannot perform.
    pub fn not_running() -> Self {
        let text = "this command requires the 'rabbit' app to be running on the target node. \
                    Start it with 'rabbitmqctl start_app'.";
        Self::new(Cause::Usage, text)
    }

    pub fn timed_out() -> Self {
        Self::new(Cause::TimedOut, "the node does not answer")
    }

    /// Whether the failure is transient: a retry may succeed later, or once a majority is back.
    pub fn is_retryable(&self) -> bool {
        matches!(
            self.kind,
            Cause::Unreachable | Cause::Unavailable | Cause::Temporary
        )
    }
}

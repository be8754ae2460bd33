//! Reply codes, and the errors that close a channel or a connection.

use std::fmt::Write as _;

use warren_model::types::encoding;
use warren_model::types::short_str::{LEN_MAX, ShortStr, truncate_at_char_boundary};

use super::frame;
use super::method::{self, Method};

/// Defines [`ReplyCode`] from entries of the form `Name = code "NAME" soft;` or `… hard;`.
macro_rules! reply_codes {
    ($($name:ident = $code:literal $text:literal $hardness:ident;)*) => {
        /// The reply codes of AMQP 0-9-1.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[repr(u16)]
        pub enum ReplyCode {
            $(
                #[doc = concat!("`", $text, "`, a ", stringify!($hardness), " code.")]
                $name = $code,
            )*
        }

        impl ReplyCode {
            /// All reply codes, in ascending order.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// The number on the wire, such as 404.
            pub const fn code(self) -> u16 {
                self as u16
            }

            /// The name with which reply texts begin, such as `NOT_FOUND`.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$name => $text,)*
                }
            }

            /// The reply code with this number, if there is one.
            pub const fn from_code(code: u16) -> Option<Self> {
                match code {
                    $($code => Some(Self::$name),)*
                    _ => None,
                }
            }

            /// Whether the code is a hard error, which always closes the connection. A soft error
            /// closes a channel.
            pub const fn is_hard(self) -> bool {
                match self {
                    $(Self::$name => reply_codes!(@$hardness),)*
                }
            }
        }
    };
    (@soft) => { false };
    (@hard) => { true };
}

reply_codes! {
    ReplySuccess = 200 "REPLY_SUCCESS" soft;
    ContentTooLarge = 311 "CONTENT_TOO_LARGE" soft;
    NoRoute = 312 "NO_ROUTE" soft;
    NoConsumers = 313 "NO_CONSUMERS" soft;
    ConnectionForced = 320 "CONNECTION_FORCED" hard;
    InvalidPath = 402 "INVALID_PATH" hard;
    AccessRefused = 403 "ACCESS_REFUSED" soft;
    NotFound = 404 "NOT_FOUND" soft;
    ResourceLocked = 405 "RESOURCE_LOCKED" soft;
    PreconditionFailed = 406 "PRECONDITION_FAILED" soft;
    FrameError = 501 "FRAME_ERROR" hard;
    SyntaxError = 502 "SYNTAX_ERROR" hard;
    CommandInvalid = 503 "COMMAND_INVALID" hard;
    ChannelError = 504 "CHANNEL_ERROR" hard;
    UnexpectedFrame = 505 "UNEXPECTED_FRAME" hard;
    ResourceError = 506 "RESOURCE_ERROR" hard;
    NotAllowed = 530 "NOT_ALLOWED" hard;
    NotImplemented = 540 "NOT_IMPLEMENTED" hard;
    InternalError = 541 "INTERNAL_ERROR" hard;
}

/// An error that closes a channel, or the connection if its code is hard or it was raised on
/// channel 0.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{} - {text}", code.name())]
pub struct Exception {
    /// The kind of error.
    pub code: ReplyCode,
    /// The explanation alone, without the code's name.
    pub text: String,
    /// The class id of the method that failed; 0 if no method caused the error.
    pub class_id: u16,
    /// The method id of the method that failed; 0 if no method caused the error.
    pub method_id: u16,
}

impl Exception {
    /// Creates an exception that is not attributed to a method.
    pub fn new(code: ReplyCode, text: impl Into<String>) -> Self {
        Self {
            code,
            text: text.into(),
            class_id: 0,
            method_id: 0,
        }
    }

    /// Attributes the exception to the method with this class id and method id.
    #[must_use]
    pub fn caused_by_method(mut self, method_id: (u16, u16)) -> Self {
        (self.class_id, self.method_id) = method_id;
        self
    }

    /// Formats the exception as `NAME - explanation`. Text beyond 255 bytes is cut at a character
    /// boundary and ends in `...`.
    pub fn reply_text(&self) -> ShortStr {
        const ELLIPSIS: &str = "...";
        let mut text = String::with_capacity(LEN_MAX);
        // Writing to a String cannot fail.
        let _ = write!(text, "{self}");
        if text.len() > LEN_MAX {
            text.truncate(truncate_at_char_boundary(&text, LEN_MAX - ELLIPSIS.len()).len());
            text.push_str(ELLIPSIS);
        }
        ShortStr::truncated(&text)
    }

    /// The connection.close that reports this exception.
    pub fn to_connection_close(&self) -> Method {
        Method::ConnectionClose {
            reply_code: self.code.code(),
            reply_text: self.reply_text(),
            class_id: self.class_id,
            method_id: self.method_id,
        }
    }

    /// The channel.close that reports this exception.
    pub fn to_channel_close(&self) -> Method {
        Method::ChannelClose {
            reply_code: self.code.code(),
            reply_text: self.reply_text(),
            class_id: self.class_id,
            method_id: self.method_id,
        }
    }
}

impl From<frame::Error> for Exception {
    fn from(error: frame::Error) -> Self {
        Self::new(ReplyCode::FrameError, error.to_string())
    }
}

impl From<method::Error> for Exception {
    fn from(error: method::Error) -> Self {
        match error {
            method::Error::Unknown { class, method } => {
                Self::new(ReplyCode::CommandInvalid, "unimplemented method")
                    .caused_by_method((class, method))
            }
            _ => Self::new(ReplyCode::FrameError, error.to_string()),
        }
    }
}

/// Malformed content headers and tables are frame errors, like malformed method arguments.
impl From<encoding::Error> for Exception {
    fn from(error: encoding::Error) -> Self {
        match error {
            encoding::Error::MalformedUtf8 => Self::new(ReplyCode::FrameError, error.to_string()),
            _ => Self::new(ReplyCode::FrameError, format!("cannot decode: {error}")),
        }
    }
}

//! What an option is, and the macros with which `sections.rs` declares all of them.

use std::ops::RangeInclusive;

use crate::values::Value;

pub mod parsers;

/// Validates the value, then sets it. The error says what the value must be.
type Setter<T> = Box<dyn Fn(&mut T, &Value) -> Result<(), String> + Send + Sync>;

/// An option that sets a `T`, or a field within it.
pub struct Opt<T> {
    pub section: &'static str,
    pub name: String,
    /// The value's placeholder in the help text.
    pub shape: String,
    pub help: &'static str,
    /// Whether its value is redacted in messages.
    pub secret: bool,
    /// The valid values of a number or a size.
    pub range: RangeInclusive<i64>,
    /// See [`Opt::rabbitmq`].
    pub rabbitmq: Vec<(&'static str, Spelling)>,
    pub set: Setter<T>,
}

/// How RabbitMQ writes the value of an option.
pub enum Spelling {
    Same,
    /// A boolean, which may also be `on` or `off`.
    Switch,
    /// The path of a URL, which may lack its first slash.
    Path,
    /// Pairs of RabbitMQ's word and ours. Any other value stays as it is.
    Words(&'static [(&'static str, &'static str)]),
    /// A limit for which our 0 means that there is none.
    Count,
    /// How a queue's leader is chosen. RabbitMQ takes a word that it does not know for
    /// `client-local`.
    Locator,
    /// The name of a log level.
    Level,
    /// A number or a size. RabbitMQ's ways to say "no limit" are the greatest value of the option.
    Limit,
}

/// Defines structs, their defaults and their `options()`.
#[macro_export]
macro_rules! sections {
    ($($(#[$about:meta])* pub struct $name:ident {
        $($(#[doc = $doc:literal])* $field:ident: $type:ty $(= $default:expr)? => $options:expr,)*
    })*) => {$(
        $(#[$about])*
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub struct $name {
            $($(#[doc = $doc] #[doc = ""])* pub $field: $type,)*
        }

        impl Default for $name {
            fn default() -> Self {
                Self { $($field: sections!(@default $($default)?),)* }
            }
        }

        impl $name {
            pub(crate) fn options() -> Vec<Opt<Self>> {
                fields!($name { $($(#[doc = $doc])* $field => $options,)* })
            }
        }
    )*};
    (@default) => { Default::default() };
    (@default $given:expr) => { $given };
}

/// The options for the fields of a struct that is defined elsewhere.
#[macro_export]
macro_rules! fields {
    ($owner:ident { $($(#[doc = $doc:literal])* $field:ident => $options:expr,)* }) => {{
        let mut all = Vec::<Opt<$owner>>::new();
        $($crate::options::add(&mut all, stringify!($field), &[$($doc),*], |owner| &mut owner.$field, $options);)*
        all
    }};
}

pub use {fields, sections};

/// Adds the options of a field to those of its struct. An option has its name and its help from the
/// innermost field, and its section from the outermost one.
pub fn add<S: 'static, T: 'static>(
    all: &mut Vec<Opt<S>>,
    field: &'static str,
    docs: &[&'static str],
    reach: fn(&mut S) -> &mut T,
    options: impl Into<Vec<Opt<T>>>,
) {
    for Opt {
        name,
        shape,
        help,
        secret,
        range,
        rabbitmq,
        set,
        ..
    } in options.into()
    {
        let (name, help) = if name.is_empty() {
            (field.to_owned(), docs[0].trim())
        } else {
            (name, help)
        };
        let set: Setter<S> = Box::new(move |owner, value| set(reach(owner), value));
        all.push(Opt {
            section: field,
            name,
            shape,
            help,
            secret,
            range,
            rabbitmq,
            set,
        });
    }
}

/// The option with this key, such as `amqp.heartbeat_s`.
pub(crate) fn find<'a, T>(options: &'a [Opt<T>], key: &str) -> Option<&'a Opt<T>> {
    let (section, name) = key.split_once('.')?;
    options
        .iter()
        .find(|option| option.section == section && option.name == name)
}

pub fn prefixed<T>(prefix: &str, options: Vec<Opt<T>>) -> Vec<Opt<T>> {
    options
        .into_iter()
        .map(|option| Opt {
            name: format!("{prefix}{}", option.name),
            ..option
        })
        .collect()
}

impl<T> From<Opt<T>> for Vec<Opt<T>> {
    fn from(option: Opt<T>) -> Self {
        vec![option]
    }
}

impl<T> Opt<T> {
    /// An option that has no name yet.
    pub fn new(
        shape: &str,
        parse: impl Fn(&Value) -> Result<T, String> + Send + Sync + 'static,
    ) -> Self {
        let set: Setter<T> =
            Box::new(move |field, value| parse(value).map(|parsed| *field = parsed));
        let (name, shape) = (String::new(), shape.to_owned());
        Self {
            section: "",
            name,
            shape,
            help: "",
            secret: false,
            range: 0..=0,
            rabbitmq: Vec::new(),
            set,
        }
    }

    pub fn shape(self, shape: &str) -> Self {
        Self {
            shape: shape.to_owned(),
            ..self
        }
    }

    pub fn secret(self) -> Self {
        Self {
            secret: true,
            ..self
        }
    }

    /// Adds a key of `rabbitmq.conf` that sets this option. Keys that mean the same are separated
    /// by spaces. The key of a later call wins, or the lower value if both are limits.
    pub fn rabbitmq(mut self, keys: &'static str, spelling: Spelling) -> Self {
        self.rabbitmq.push((keys, spelling));
        self
    }

    /// Whether its keys begin with a dot, because they lie below the key of a listener, such as
    /// `ssl_options`.
    pub fn is_of_erlang_tls(&self) -> bool {
        self.rabbitmq.iter().any(|(keys, _)| keys.starts_with('.'))
    }

    /// The option's key in the file, such as `amqp.heartbeat_s`.
    pub fn key(&self) -> String {
        format!("{}.{}", self.section, self.name)
    }

    /// The option's flag without its dashes, such as `amqp-heartbeat-s`.
    pub fn flag(&self) -> String {
        self.key().replace(['.', '_'], "-")
    }

    /// The option's environment variable, such as `WARREN_AMQP_HEARTBEAT_S`.
    pub fn variable(&self) -> String {
        format!("WARREN_{}_{}", self.section, self.name).to_uppercase()
    }
}

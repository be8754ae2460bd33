//! The sections that protocols add to the configuration.

use std::any::Any;
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::OnceLock;

use crate::error::{Conflict, Error};
use crate::options::{self, Opt};
use crate::sections::Config;
use crate::sections::listeners::Listener;
use crate::sections::settings::{Entry, Translation};

/// Each protocol's section, with its defaults.
static DEFAULTS: OnceLock<Vec<Box<dyn Section>>> = OnceLock::new();

/// Adds sections to every configuration of this process.
///
/// # Panics
///
/// If a configuration was made before.
pub fn register(defaults: Vec<Box<dyn Section>>) {
    assert!(DEFAULTS.set(defaults).is_ok(), "the protocols are named once, before any option is read");
}

/// A protocol's section.
pub trait Section: Dynamic + Debug + Send + Sync {
    /// Its options: see [`section_options`].
    fn all_options(&self) -> Vec<Opt<Config>>;

    /// Its listeners, including the disabled ones.
    fn listeners(&self, config: &Config) -> Vec<Listener>;

    /// Checks the constraints between its options and others.
    fn check(&self, config: &Config) -> Result<(), Conflict>;

    /// A pattern for its keys in `rabbitmq.conf`. They restrict nothing while none of its ports is open.
    fn rabbitmq_keys(&self) -> &'static str;

    /// Takes those of these keys that are no plain options. `plugins` are the enabled ones.
    fn translate(
        &self,
        plugins: &BTreeSet<String>,
        entries: &mut Vec<Entry>,
        out: &mut Translation,
    ) -> Result<(), Error>;
}

/// `Clone` and `PartialEq` for a boxed section.
pub trait Dynamic: Any {
    fn boxed(&self) -> Box<dyn Section>;

    fn equals(&self, other: &dyn Any) -> bool;
}

impl<S: Section + Clone + PartialEq> Dynamic for S {
    fn boxed(&self) -> Box<dyn Section> {
        Box::new(self.clone())
    }

    fn equals(&self, other: &dyn Any) -> bool {
        other.downcast_ref() == Some(self)
    }
}

/// Makes the options of a section, which has this name, options of the whole configuration.
pub fn section_options<S: Section>(name: &'static str, own: Vec<Opt<S>>) -> Vec<Opt<Config>> {
    let mut all = Vec::new();
    options::add(&mut all, name, &[], |config: &mut Config| config.protocols.get_mut(), own);
    all
}

/// The sections of all protocols.
#[derive(Debug)]
pub struct Sections(Vec<Box<dyn Section>>);

impl Sections {
    /// # Panics
    ///
    /// If the section is not [registered](register).
    pub fn get<S: Section>(&self) -> &S {
        self.iter().find_map(|section| (section as &dyn Any).downcast_ref()).expect("a protocol has its section")
    }

    fn get_mut<S: Section>(&mut self) -> &mut S {
        let mut all = self.0.iter_mut();
        all.find_map(|section| (&mut **section as &mut dyn Any).downcast_mut()).expect("a protocol has its section")
    }

    pub fn iter(&self) -> impl Iterator<Item = &dyn Section> {
        self.0.iter().map(|section| &**section)
    }
}

impl Default for Sections {
    fn default() -> Self {
        #[cfg(test)]
        DEFAULTS.get_or_init(|| vec![Box::<crate::mqtt::options::Mqtt>::default()]);
        Self(DEFAULTS.get_or_init(Vec::new).iter().map(|section| section.boxed()).collect())
    }
}

impl Clone for Sections {
    fn clone(&self) -> Self {
        Self(self.iter().map(Dynamic::boxed).collect())
    }
}

impl PartialEq for Sections {
    fn eq(&self, other: &Self) -> bool {
        self.iter().zip(other.iter()).all(|(one, other)| one.equals(other))
    }
}

impl Eq for Sections {}

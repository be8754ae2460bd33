//! The options of one build of the program, which depend on the protocols that it has.

use clap::{Arg, ArgAction};

use crate::error::Error;
use crate::options::{self, Opt};
use crate::sections::Config;
use crate::sections::protocols::{Section, Sections};
use crate::sections::settings::Setting;

/// All options, with their defaults. A program has one for its whole life.
pub struct Schema {
    defaults: Config,
    /// Grouped by section.
    options: Vec<Opt<Config>>,
    /// Each option's flag. The parser of the command line borrows them.
    flags: Vec<String>,
}

impl Schema {
    /// The schema of a build with these protocols' sections, which have their defaults.
    pub fn new(sections: Vec<Box<dyn Section>>) -> Self {
        let defaults = Config {
            protocols: Sections::new(sections),
            ..Config::default()
        };

        let mut options = Config::options();
        let last_of_tls = options.iter().rposition(|option| option.section == "tls");
        let after_tls = last_of_tls.map_or(0, |last| last + 1);
        let of_protocols = defaults.protocols.iter().flat_map(Section::all_options);
        options.splice(after_tls..after_tls, of_protocols);
        let flags = options.iter().map(Opt::flag).collect();
        Self {
            defaults,
            options,
            flags,
        }
    }

    /// The configuration in which nothing is set.
    pub fn defaults(&self) -> Config {
        self.defaults.clone()
    }

    pub fn options(&self) -> &[Opt<Config>] {
        &self.options
    }

    /// The names of the sections, in the order of their options.
    pub(crate) fn section_names(&self) -> Vec<&'static str> {
        let mut names: Vec<_> = self.options.iter().map(|option| option.section).collect();
        names.dedup();
        names
    }

    /// The flags of all options for the parser of the command line, each with its section as its
    /// heading.
    pub(crate) fn args(&'static self) -> impl Iterator<Item = Arg> {
        self.options.iter().zip(&self.flags).map(|(option, flag)| {
            Arg::new(flag.as_str())
                .long(flag.as_str())
                .value_name(option.shape.as_str())
                .help(option.help)
                .help_heading(option.section)
                .action(ArgAction::Set)
                .allow_negative_numbers(true)
        })
    }

    pub(crate) fn flags(&self) -> &[String] {
        &self.flags
    }

    /// The option with this key, such as `amqp.heartbeat_s`.
    pub fn find(&self, key: &str) -> Option<&Opt<Config>> {
        options::find(&self.options, key)
    }

    /// Applies the settings to the defaults.
    pub(crate) fn apply(&self, settings: &[Setting]) -> Result<Config, Error> {
        let mut config = self.defaults();
        for setting in settings {
            (setting.option.set)(&mut config, &setting.value)
                .map_err(|reason| setting.wrong(reason))?;
        }
        Ok(config)
    }
}

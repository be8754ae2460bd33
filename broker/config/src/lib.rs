//! A node's configuration: built-in defaults, then RabbitMQ's configuration if
//! `rabbitmq.config_dir` is set, then one TOML file ([`DEFAULT_FILE`] unless another one is given),
//! then variables, then flags. Each layer overrides the one before it.
//!
//! Every option is declared once, in `sections.rs`. The file's keys, the variables, the flags and
//! the help text follow from that, and `deploy/warren.toml` is checked against it. An unknown key
//! or an invalid value is an error that says where it was set; nothing is silently ignored. Secrets
//! never appear in `Debug` output or in errors.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

mod error;
mod help;
pub mod options;
pub mod plugins;
mod print;
pub mod rabbitmq;
mod schema;
mod sections;
mod sources;
mod values;

pub use error::{Conflict, EXIT_CONFIG, Error, Place, require};
use rabbitmq::{Reader, Translation};
pub use schema::Schema;
pub use sections::settings::{Findings, Note};
pub use sections::*;
pub use sources::{CONFIG_VARIABLE, command};
pub use values::{Address, LogFormat, Member, Secret, Value, log_directives, rabbitmq_size};

/// The configuration file that is read if none is named. Commands started by `sudo` or cron have no
/// `WARREN_CONFIG`.
pub const DEFAULT_FILE: &str = "/etc/warren/warren.toml";

impl Config {
    /// Loads the configuration. `args` excludes the program's name. `env` has (name, value) pairs;
    /// unrelated ones are ignored. The configuration file may be missing unless it was given
    /// explicitly. The file that holds the cluster's secret must be accessible to its owner only.
    pub fn load(
        schema: &'static Schema,
        args: impl IntoIterator<Item = OsString>,
        env: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self, Error> {
        let program = PathBuf::from(std::env::args_os().next().unwrap_or_default());
        let flags = sources::Flags {
            is_rabbitmq_server: program.ends_with("rabbitmq-server"),
            ..sources::flags(schema, args)?
        };
        let read = |path: &Path| std::fs::read_to_string(path);
        Self::gather(
            schema,
            flags,
            env,
            Reader::Node,
            read,
            |config, place_of| {
                config.check_secrets_are_private(place_of)?;
                config.check()
            },
        )
    }

    /// Loads the configuration from this process's arguments and environment. Non-Unicode variables
    /// are ignored.
    pub fn of_process(schema: &'static Schema) -> Result<Self, Error> {
        Self::load(schema, std::env::args_os().skip(1), process_env())
    }

    /// Like [`Config::load`], but reads our own files through `read`.
    pub fn load_with(
        schema: &'static Schema,
        args: impl IntoIterator<Item = OsString>,
        env: impl IntoIterator<Item = (String, String)>,
        read: impl Fn(&Path) -> io::Result<String>,
    ) -> Result<Self, Error> {
        Self::gather(
            schema,
            sources::flags(schema, args)?,
            env,
            Reader::Node,
            read,
            |config, _| config.check(),
        )
    }

    /// The configuration that `warrenctl` needs to call a node. Like [`Config::load_with`], but
    /// does not check the constraints between options.
    pub fn for_tool(
        schema: &'static Schema,
        file: Option<String>,
        env: impl IntoIterator<Item = (String, String)>,
        read: impl Fn(&Path) -> io::Result<String>,
    ) -> Result<Self, Error> {
        Self::gather(
            schema,
            sources::Flags {
                config: file,
                ..sources::Flags::default()
            },
            env,
            Reader::Tool,
            read,
            |_, _| Ok(()),
        )
    }

    /// Merges defaults, file, environment variables and flags into one configuration. `check`
    /// validates it, and can look up where an option was set.
    fn gather(
        schema: &'static Schema,
        flags: sources::Flags,
        env: impl IntoIterator<Item = (String, String)>,
        reader: Reader,
        read: impl Fn(&Path) -> io::Result<String>,
        check: impl Fn(&Self, &dyn Fn(&str) -> Place) -> Result<(), Conflict>,
    ) -> Result<Self, Error> {
        let mut env: BTreeMap<String, String> = env.into_iter().collect();
        let file = flags.config.or_else(|| {
            env.remove(sources::CONFIG_VARIABLE)
                .filter(|path| !path.is_empty())
        });

        let mut settings = Vec::new();
        let is_named = file.is_some();
        let path = file.unwrap_or_else(|| DEFAULT_FILE.to_owned());
        match read(Path::new(&path)) {
            Ok(text) => settings.extend(sources::file(schema, &path, &text)?),
            Err(error) if !is_named && error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(Error::Unreadable { path, error }),
        }
        let overrides = sources::environment(schema, &env)?
            .into_iter()
            .chain(flags.settings);
        let in_file = settings.len();
        settings.extend(overrides);

        let own = schema.apply(&settings)?;
        let seeks_such_node =
            reader == Reader::Tool && settings.is_empty() && rabbitmq::has_run(&own.rabbitmq.home);
        let default_dir = rabbitmq::default_dir(&env, flags.is_rabbitmq_server || seeks_such_node);
        let config_dir = own.rabbitmq.config_dir.clone().or(default_dir);
        let reader = if flags.is_check {
            Reader::Checker
        } else {
            flags.print.map_or(reader, |_| Reader::Printer)
        };
        let translation = config_dir
            .as_ref()
            .map(|dir| rabbitmq::translate(schema, dir, &own, &env, reader))
            .transpose()?;
        if translation.is_none() {
            settings.splice(in_file..in_file, sources::rabbitmq_variables(schema, &env));
        }
        let Translation {
            settings: theirs,
            mut found,
            obeyed,
            ..
        } = translation
            .unwrap_or_else(|| Translation::new(schema.options()))
            .overridden_by(&settings);
        settings.splice(..0, theirs);
        let mut config = schema.apply(&settings)?;
        if let Some(shows_secrets) = flags.print {
            return Err(Error::Help(print::toml(
                schema,
                &settings,
                &found.notes,
                shows_secrets,
            )));
        }
        let (refusals, others): (Vec<_>, Vec<_>) = found
            .notes
            .iter()
            .partition(|note| matches!(note, Note::Refusal(_)));
        let lines = obeyed
            .into_iter()
            .chain(others.iter().map(ToString::to_string))
            .filter(|_| flags.is_check);
        let report = lines
            .chain(refusals.iter().map(ToString::to_string))
            .map(|line| line + "\n")
            .collect();
        if !refusals.is_empty() && reader != Reader::Tool {
            return Err(Error::Refused(report));
        }
        found.report = flags.is_check.then_some(report);
        (config.rabbitmq.config_dir, config.rabbitmq.found) = (config_dir, found);

        let given = |key: &str| settings.iter().rfind(|setting| setting.option.key() == key);
        let blame = |(key, reason): Conflict| match given(&key) {
            Some(setting) => setting.wrong(reason),
            None => Error::Value {
                place: Place::Default,
                key,
                value: String::new(),
                reason,
            },
        };
        let place_of =
            |key: &str| given(key).map_or(Place::Default, |setting| setting.place.clone());
        let has_cookie = matches!(place_of("cluster.secret"), Place::Derived(_));
        config.read_secrets(&read, has_cookie).map_err(blame)?;
        check(&config, &place_of).map_err(blame)?;
        Ok(config)
    }

    /// Reads the secrets that are given as files. With `has_cookie`, the second secret is a cookie.
    fn read_secrets(
        &mut self,
        read: impl Fn(&Path) -> io::Result<String>,
        has_cookie: bool,
    ) -> Result<(), Conflict> {
        let cluster = &mut self.cluster;
        for (key, secret, file) in [
            ("cluster.secret", &mut cluster.secret, &cluster.secret_file),
            (
                "cluster.second_secret",
                &mut cluster.second_secret,
                &cluster.second_secret_file,
            ),
        ] {
            let Some(path) = file else {
                continue;
            };
            let file_key = format!("{key}_file");
            let reason = format!("{key} is given too; give one of them");
            require(secret.is_empty(), &file_key, reason)?;
            let text =
                read(path).map_err(|error| (file_key, format!("cannot be read: {error}")))?;
            *secret = Secret::new(text.trim_end_matches(['\r', '\n']));
        }

        if has_cookie && !cluster.second_secret.is_empty() {
            let cookie = cluster.second_secret.reveal().trim();
            cluster.second_secret = Secret::new(&rabbitmq::secret_of_cookie(cookie));
        }
        Ok(())
    }

    /// Checks that only their owners have access to the files that hold the cluster's secrets.
    fn check_secrets_are_private(&self, place_of: &dyn Fn(&str) -> Place) -> Result<(), Conflict> {
        let cluster = &self.cluster;
        for (key, secret, file) in [
            ("cluster.secret", &cluster.secret, &cluster.secret_file),
            (
                "cluster.second_secret",
                &cluster.second_secret,
                &cluster.second_secret_file,
            ),
        ] {
            if let Some(path) = file {
                check_secret(path).map_err(|reason| (format!("{key}_file"), reason))?;
            } else if let Place::File { path, .. } = place_of(key)
                && !secret.is_empty()
            {
                check_secret(Path::new(&path)).map_err(|reason| (key.to_owned(), reason))?;
            }
        }
        Ok(())
    }

    /// Checks the constraints between options.
    fn check(&self) -> Result<(), Conflict> {
        let Cluster {
            seeds,
            join,
            listen,
            secret,
            secret_file,
            ..
        } = &self.cluster;
        let (mut names, mut addresses) = (BTreeSet::new(), BTreeSet::new());
        for Member { name, address } in seeds {
            require(
                names.insert(name),
                "cluster.seeds",
                format!("the name {name} stands twice"),
            )?;
            require(
                addresses.insert(address),
                "cluster.seeds",
                format!("the address {address} stands twice"),
            )?;
        }
        let reason = format!(
            "must name every node, and node.name {} is missing",
            self.node.name
        );
        require(
            seeds.is_empty() || names.contains(&self.node.name),
            "cluster.seeds",
            reason,
        )?;
        let reason = "cluster.seeds must name a node of the cluster to join, and this one";
        require(!join || seeds.len() > 1, "cluster.join", reason)?;
        for user in self
            .defaults
            .users
            .iter()
            .map(|rule| &rule.value)
            .filter(|user| !user.password.is_empty())
        {
            let checked = self.users.password_rules.check(user.password.reveal());
            checked
                .map_err(|reason| ("defaults.users".into(), format!("{}: {reason}", user.name)))?;
        }
        require(
            !self.auth.backends.is_empty(),
            "auth.backends",
            "must name a backend, or nobody could log in",
        )?;
        let is_alone = seeds.len() <= 1 && listen.is_loopback();
        let key = if secret_file.is_some() {
            "cluster.secret_file"
        } else {
            "cluster.secret"
        };
        let reason = format!(
            "the secret must have {SECRET_LEN_MIN} bytes or more; only a cluster of one that \
             listens on loopback may do without"
        );
        require(
            secret.reveal().len() >= SECRET_LEN_MIN || (is_alone && secret.is_empty()),
            key,
            reason,
        )?;
        let second_secret = &self.cluster.second_secret;
        require(
            second_secret.is_empty() || second_secret.reveal().len() >= SECRET_LEN_MIN,
            "cluster.second_secret",
            format!("must have {SECRET_LEN_MIN} bytes or more"),
        )?;
        auth::ldap::check(self)?;
        if self.auth.uses(warren_machines::auth::BackendKind::OAuth2) {
            self.oauth2.check()?;
        }
        self.protocols
            .iter()
            .try_for_each(|section| section.check(self))?;
        tls::check(self)?;
        auth::console::check(self)?;
        let fits_frame = self.limits.unapplied_bytes_max >= self.amqp.frame_max.into();
        require(
            fits_frame,
            "limits.unapplied_bytes_max",
            "must not be less than amqp.frame_max",
        )
    }
}

/// Returns an error if users other than its owner have access to a file that holds a secret.
fn check_secret(path: &Path) -> Result<(), String> {
    let mode = std::fs::metadata(path).map_err(|error| format!("cannot be read: {error}"))?;
    let mode = mode.permissions().mode() & 0o777;
    match mode & 0o077 {
        0 => Ok(()),
        _ => Err(format!(
            "users other than the file's owner have access to it (mode {mode:03o}): chmod go= {}",
            path.display()
        )),
    }
}

/// This process's environment, without variables that are not Unicode: those cannot be ours.
pub fn process_env() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_that_others_can_read_is_refused() {
        use std::os::unix::fs::PermissionsExt as _;
        let path = std::env::temp_dir().join(format!("warren-secret-{}", std::process::id()));
        std::fs::write(&path, "hush").expect("the directory can be written");
        for (mode, is_good) in [
            (0o600, true),
            (0o400, true),
            (0o640, false),
            (0o644, false),
            (0o602, false),
        ] {
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode))
                .expect("it is ours");
            let checked = check_secret(&path);
            assert_eq!(checked.is_ok(), is_good, "{mode:o}: {checked:?}");
        }
        std::fs::remove_file(&path).expect("it is ours");
    }
}

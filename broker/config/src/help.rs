//! The text of `--help`: one screen, and on request the options of one section or of all.

use clap::{Arg, Command};

use crate::error::Error;
use crate::schema::Schema;

/// The topic that stands for all sections.
const ALL_SECTIONS: &str = "all";
/// The width to which the list of sections is wrapped, in characters.
const LINE_WIDTH: usize = 80;

const OVERVIEW: &str = "\
A node of a Warren cluster: an AMQP broker whose durable queues are Raft groups

Usage:
  warren [OPTIONS]         runs a node
  warren dev               runs a node for tests, with temporary data
  warren ctl COMMAND       looks into a running cluster, like warrenctl

Options:
  -c, --config FILE        the file [WARREN_CONFIG, or /etc/warren/warren.toml]
      --check-config       checks the settings and the certificates, and ends
      --print-config       prints what is set, and where, as one warren.toml
  -h, --help [SECTION]     this text, or the options of a section, or of 'all'
  -V, --version            prints the version

Each option is a flag (--amqp-heartbeat-s), a variable (WARREN_AMQP_HEARTBEAT_S)
and a key of the file (heartbeat_s in [amqp]). Flags win, then variables.
";

/// The help on `topic`, which is a section's name or `all`; the overview if it is empty.
///
/// # Errors
/// [`Error::Usage`] if there is no such section.
pub(super) fn text(schema: &'static Schema, topic: &str) -> Result<String, Error> {
    let sections = schema.section_names();
    if topic.is_empty() {
        return Ok(format!("{OVERVIEW}\n{}", list_sections(&sections)));
    }
    if topic != ALL_SECTIONS && !sections.contains(&topic) {
        let known = list_sections(&sections);
        return Err(Error::Usage(format!(
            "--help: there is no section {topic}\n{known}"
        )));
    }

    let args: Vec<Arg> = schema
        .args()
        .filter(|arg| topic == ALL_SECTIONS || arg.get_help_heading() == Some(topic))
        .collect();
    let mut command = Command::new("warren")
        .disable_help_flag(true)
        .help_template("{all-args}")
        .args(args);
    Ok(command.render_help().to_string())
}

/// Lists the names of the sections, in lines of at most [`LINE_WIDTH`].
fn list_sections(sections: &[&str]) -> String {
    let mut text = String::new();
    let mut line = String::from("Sections:");
    for section in sections {
        if line.len() + 1 + section.len() > LINE_WIDTH {
            text += &line;
            text += "\n";
            line = String::from(" ");
        }
        line += " ";
        line += section;
    }
    text + &line
}

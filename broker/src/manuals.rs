//! Writes manual pages and shell completions from the definitions of the command lines, for
//! packages.

use std::fs;
use std::io;
use std::path::Path;

use clap::Command;
use clap_complete::Shell;

/// Writes `man/PROGRAM.1`, and `SHELL/FILE` for bash, fish and zsh, below `dir`.
pub fn write_manuals_and_completions(dir: &Path) -> io::Result<()> {
    let programs = [
        warren_config::command(&crate::protocols::SCHEMA),
        warren_ctl::command(),
        #[cfg(feature = "perf")]
        <warren_perf::Options as clap::CommandFactory>::command(),
    ];
    for mut program in programs.map(|program| program.no_binary_name(false)) {
        let name = program.get_name().to_owned();
        fs::create_dir_all(dir.join("man"))?;
        fs::write(
            dir.join(format!("man/{name}.1")),
            render_man_page(&program)?,
        )?;
        for shell in [Shell::Bash, Shell::Fish, Shell::Zsh] {
            let dir = dir.join(shell.to_string());
            fs::create_dir_all(&dir)?;
            clap_complete::generate_to(shell, &mut program, &name, dir)?;
        }
    }
    Ok(())
}

/// Renders the manual of `program` as one page with all commands, as rabbitmqctl has, instead of a
/// page for each.
fn render_man_page(program: &Command) -> io::Result<Vec<u8>> {
    let mut page = Vec::new();
    let whole = clap_mangen::Man::new(program.clone());
    whole.render_title(&mut page)?;
    whole.render_name_section(&mut page)?;
    whole.render_synopsis_section(&mut page)?;
    whole.render_options_section(&mut page)?;
    if program.get_after_help().is_some() {
        whole.render_extra_section(&mut page)?;
    }
    let mut commands = clap_mangen::roff::Roff::new();
    for command in program
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
    {
        let help = command
            .clone()
            .disable_help_flag(true)
            .render_long_help()
            .to_string();
        commands
            .control("SS", [command.get_name()])
            .control("nf", []);
        for line in help.lines() {
            commands.text([clap_mangen::roff::roman(line)]);
        }
        commands.control("fi", []);
    }
    if program.has_subcommands() {
        page.extend(b".SH COMMANDS\n");
        commands.to_writer(&mut page)?;
    }
    Ok(page)
}

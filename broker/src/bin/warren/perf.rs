//! The entry point of the load generator, which is implemented in `warren_perf`.

use std::{
    ffi::OsString,
    fs,
    io::{self, Write},
    path::Path,
    process::ExitCode,
};

use clap::Parser;
use warren_perf::{Error, Options};

/// The exit status that clap uses for an invalid command line.
const EXIT_USAGE: u8 = 2;

pub(super) fn main(args: Vec<OsString>) -> ExitCode {
    match run_load_generator(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("warren-perf: {error}");
            ExitCode::from(if matches!(error, Error::Usage(_)) {
                EXIT_USAGE
            } else {
                1
            })
        }
    }
}

/// Runs what the command line asks for: a check, a fleet of clients, or a measurement, whose report
/// it prints.
fn run_load_generator(args: Vec<OsString>) -> Result<(), Error> {
    let options = Options::parse_from(args).validate()?;
    if options.check {
        return warren_perf::check::run(options, &mut io::stdout());
    }
    if let Some(size) = options.fleet {
        warren_directory::files::raise_open_files_limit();
        return warren_perf::fleet::run(options, size, &mut io::stdout());
    }
    let report = warren_perf::measure(&options)?;
    let mut json = serde_json::to_vec_pretty(&report).map_err(io::Error::from)?;
    json.push(b'\n');
    match &options.json {
        Some(path) if path == Path::new("-") => return print_to_stdout(&json),
        Some(path) => fs::write(path, &json)?,
        None => {}
    }
    print_to_stdout(report.to_string().as_bytes())
}

fn print_to_stdout(bytes: &[u8]) -> Result<(), Error> {
    let mut out = io::stdout().lock();
    out.write_all(bytes)?;
    out.flush()?;
    Ok(())
}

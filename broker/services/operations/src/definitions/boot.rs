//! Imports the files of `definitions.path` when a node starts, before it accepts clients.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use sha2::{Digest as _, Sha256};
use warren_api::{Failure, json};
use warren_directory::events::audit::Origin;
use warren_machines::metadata::{Change, Parameter};

use super::{DefaultAccount, HASH, Purpose, import};
use crate::Broker;

/// The delay before a step that has found no majority is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

struct DefinitionsFile {
    path: PathBuf,
    text: String,
}

/// Imports a file, or a directory's JSON files in name order. Retries while there is no majority.
///
/// With `skip_if_unchanged`, nothing is imported if the files are those of the last such import.
pub async fn import_file(
    broker: &Broker,
    path: &Path,
    default_account: &DefaultAccount,
    skip_if_unchanged: bool,
) -> anyhow::Result<()> {
    let files = read_files(path)?;
    let hash = hash_parameter(&files);

    for DefinitionsFile { path, text } in &files {
        let summary = loop {
            // Each attempt compares anew, because another node may have finished the import and
            // serve operators by now.
            if skip_if_unchanged && is_stored(broker, &hash) {
                tracing::info!("the definitions are unchanged, and are not imported again");
                return Ok(());
            }
            let origin = Origin::within_broker("boot");
            let account = Some(default_account);
            match import(broker, None, text, account, Purpose::Import, &origin).await {
                Ok(summary) => break summary,
                Err(failure) => wait_for_retry(path, &failure).await?,
            }
        };

        for note in summary.notes {
            tracing::warn!(path = %path.display(), "{note}");
        }
        tracing::info!(path = %path.display(), changed = summary.changed, "definitions imported");
    }

    if skip_if_unchanged {
        while let Err(failure) = broker.submit(Change::SetParameter(hash.clone())).await {
            wait_for_retry(path, &failure).await?;
        }
    }

    if broker.catalog().users().all(|user| user.password.is_none()) {
        tracing::warn!(
            "no user can log in with a password: with definitions.path there is no default \
             user, so add one to the definitions or with `warrenctl add_user`"
        );
    }
    Ok(())
}

/// The global parameter that records an import of these files.
fn hash_parameter(files: &[DefinitionsFile]) -> Parameter {
    let mut hash = Sha256::new();
    for file in files {
        hash.update(&file.text);
    }
    Parameter {
        name: HASH.to_owned(),
        value: json::write(&BASE64_STANDARD.encode(hash.finalize())),
        ..Parameter::default()
    }
}

fn is_stored(broker: &Broker, global: &Parameter) -> bool {
    let catalog = broker.catalog();
    let stored = catalog.parameter("", "", &global.name);
    stored.is_some_and(|stored| stored.value == global.value)
}

/// Waits until a failed step may be retried. Fails if a retry cannot help.
async fn wait_for_retry(path: &Path, failure: &Failure) -> anyhow::Result<()> {
    if !failure.is_retryable() {
        return Err(error_at(path, &failure.text));
    }
    tracing::warn!(path = %path.display(), reason = failure.text, "definitions not imported yet");
    tokio::time::sleep(RETRY_DELAY).await;
    Ok(())
}

fn read_files(path: &Path) -> anyhow::Result<Vec<DefinitionsFile>> {
    let paths = if path.is_dir() {
        json_files_in(path).map_err(|error| error_at(path, error))?
    } else {
        vec![path.to_owned()]
    };

    let mut files = Vec::new();
    for path in paths {
        let text = std::fs::read_to_string(&path).map_err(|error| error_at(&path, error))?;
        files.push(DefinitionsFile { path, text });
    }
    Ok(files)
}

/// The paths of a directory's JSON files, sorted.
fn json_files_in(directory: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path
            .extension()
            .is_some_and(|extension| extension == "json")
        {
            paths.push(path);
        }
    }
    paths.sort();
    Ok(paths)
}

fn error_at(path: &Path, error: impl Display) -> anyhow::Error {
    anyhow::anyhow!("definitions.path {}: {error}", path.display())
}

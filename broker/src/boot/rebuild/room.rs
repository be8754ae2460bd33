//! Makes the copy of a damaged store fit on its disk.
//!
//! A copy only writes what is not in blob files, which is usually little. If even that does not
//! fit, the node leaves out entries of which the other nodes have [verified](copies) their copies,
//! and deletes the old store. Without their answer, it keeps everything and waits for that answer
//! or for room.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use tokio::time::sleep;
use warren_admin_api::Request;
use warren_cluster::group::salvage::{Copied, Keeps};
use warren_cluster::log;
use warren_cluster::log::bodies::{BODY_LEN_MIN, Stripped};
use warren_cluster::tls::Credentials;
use warren_config::Config;
use warren_directory::clock;
use warren_directory::copies::{self, Copies};
use warren_host::data_dir::{RESERVE, remove};
use warren_host::resources::free_bytes;
use warren_store::{RocksStore, WORKING_BYTES};

use crate::joining;

/// A copy beside which the old store stays must leave this much room for the node to run. One that
/// has failed is tried again with this much more.
const ROOM_BYTES: u64 = 16 << 20;
/// How often the node looks for room, and asks for the result of a verification.
const POLL: Duration = Duration::from_secs(1);
/// After a refusal, the node asks again after this many polls. Each request can make the others
/// read their stores.
const REFUSED_POLLS: u64 = 20;
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// A new store, and how much of the old one could be read.
type Made = (RocksStore, Copied);

/// The new store.
pub(super) struct Rebuilt {
    pub(super) new: RocksStore,
    pub(super) copied: Copied,
    /// Whether it lacks entries that the old store has, so that there is no room for both.
    pub(super) has_given_up: bool,
}

/// Calls `copy`, which makes a store in `new_log`, until that fits.
pub(super) async fn copy_within(
    config: &Config,
    tls: Option<&Credentials>,
    new_log: &Path,
    may_give_up: bool,
    copy: &dyn Fn(Keeps<'_>) -> Result<Made, log::Error>,
) -> anyhow::Result<Rebuilt> {
    let dir = &config.node.data_dir;
    let free = || free_bytes(dir).unwrap_or(u64::MAX);
    let attempt = |keeps: Keeps<'_>, free_min| {
        let fitting = match copy(keeps) {
            Ok(made) => Some(made).filter(|_| free() >= free_min),
            Err(log::Error::NoSpace { .. }) => None,
            Err(error) => return Err(anyhow::Error::from(error)),
        };
        if fitting.is_none() {
            remove(new_log)?;
        }
        Ok(fitting)
    };
    // The node makes its reserve again when there is room.
    [new_log, &dir.join(RESERVE)]
        .into_iter()
        .try_for_each(remove)?;
    loop {
        let room = free();
        if let Some((new, copied)) = attempt(&|_, _| true, ROOM_BYTES)? {
            return Ok(Rebuilt {
                new,
                copied,
                has_given_up: false,
            });
        }
        let mut may_ask = may_give_up;
        let mut why = "it is to be put back as a whole".to_owned();
        for poll in (0_u64..).take_while(|_| free() < room.saturating_add(ROOM_BYTES)) {
            if may_ask && poll % REFUSED_POLLS == 0 {
                let copies = verified_copies(config, tls).await;
                may_ask = copies.is_err();
                why = match copies {
                    Ok(copies) => {
                        match give_up(&copies, room, &free, &|keeps| attempt(keeps, 0))? {
                            Ok(rebuilt) => return Ok(rebuilt),
                            Err(why) => remove(new_log).map(|()| why.to_owned())?,
                        }
                    }
                    Err(why) => why,
                };
            }
            if poll % REFUSED_POLLS == 0 {
                tracing::error!(
                    why,
                    free = room,
                    "there is no room to rebuild the store: the node keeps all of it, and waits"
                );
            }
            sleep(POLL).await;
        }
    }
}

/// Copies with ever fewer of the entries that `copies` covers, until that fits. The inner error
/// says why none will do.
fn give_up(
    copies: &[Copies],
    room: u64,
    free: &dyn Fn() -> u64,
    attempt: &dyn Fn(Keeps<'_>) -> anyhow::Result<Option<Made>>,
) -> anyhow::Result<Result<Rebuilt, &'static str>> {
    // A long entry takes no room, unless the file system has no hard links. Half of the room is for
    // what must be kept.
    let steps: [&dyn Fn(&Stripped) -> bool; 3] = [
        &|entry| entry.whole_len() >= BODY_LEN_MIN || free() > ROOM_BYTES + room / 2,
        &|entry| entry.whole_len() >= BODY_LEN_MIN,
        &|_| false,
    ];
    for is_spared in steps {
        let left_out = Cell::new(0);
        let keeps = |group, entry: &Stripped| {
            let keeps = !copies::include(copies, group, entry.entry.index) || is_spared(entry);
            left_out.set(left_out.get() + if keeps { 0 } else { entry.len() as u64 });
            keeps
        };
        let Some((new, copied)) = attempt(&keeps)? else {
            continue;
        };
        return Ok(if !copied.is_complete && !copies::exist_for_all(copies) {
            Err("what it cannot read may belong to a queue that has no other replica")
        } else if room < left_out.get().min(WORKING_BYTES) {
            Err("it would fill the disk while it fetches what it has given up")
        } else {
            Ok(Rebuilt {
                new,
                copied,
                has_given_up: true,
            })
        });
    }
    Ok(Err("what no other node has does not fit either"))
}

/// The other nodes' copies, or why they do not vouch for them.
async fn verified_copies(
    config: &Config,
    tls: Option<&Credentials>,
) -> Result<Vec<Copies>, String> {
    let own = config.node.name.as_str();
    let seeds = config
        .cluster
        .seeds
        .iter()
        .filter(|seed| seed.name != own)
        .map(|seed| seed.address.to_string());
    let joined = joining::read(&config.node.data_dir)
        .ok()
        .flatten()
        .unwrap_or_default();
    let request = Request::new("verify_copies")
        .with("node", own)
        .with("id", clock::wall_ms());
    let mut refusals = Vec::new();
    for address in seeds.chain(joined.peers(own).into_iter().map(|peer| peer.address)) {
        refusals.push(loop {
            match joining::call(config, &address, tls.cloned(), &request, CALL_TIMEOUT).await {
                Ok(rows) if rows.is_empty() => sleep(POLL).await,
                Ok(rows) => {
                    return rows[1..]
                        .iter()
                        .map(|row| serde_json::from_str(row))
                        .collect::<Result<_, _>>()
                        .map_err(|error| error.to_string());
                }
                Err(failure) => break failure.text,
            }
        });
    }
    Err(match refusals.is_empty() {
        true => "it knows no other node: name one in cluster.seeds, if there is one".to_owned(),
        false => format!(
            "the other nodes cannot vouch for their copies: {}",
            refusals.join("; ")
        ),
    })
}

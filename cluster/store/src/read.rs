//! Reads and verifies records, wherever they lie.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::ops::Range;

use bytes::{BufMut as _, Bytes};
use rocksdb::{ColumnFamily, ReadOptions, ReadTier, Snapshot, WriteBatch};
use warren_cluster::GroupId;
use warren_cluster::log::bodies::{BodyKey, Stripped};
use warren_cluster::log::remains::Remains;
use warren_cluster::log::{Error, LogEntry};
use warren_cluster::metrics::METRICS;

use super::files::{self, Inspected, Place};
use super::places::Key;
use super::{RocksStore, keys, lock};

/// How a read goes about it.
#[derive(Clone, Copy)]
pub(super) enum Mode<'a> {
    Latest,
    Within(&'a Snapshot<'a>),
    /// Fails if it needs the disk.
    FromMemory,
    /// RocksDB checks nothing, and so must cache nothing.
    Unverified,
}

impl Mode<'_> {
    pub(super) fn options(self) -> ReadOptions {
        let mut options = ReadOptions::default();
        match self {
            Self::Latest => {}
            Self::Within(snapshot) => options.set_snapshot(snapshot),
            Self::FromMemory => options.set_read_tier(ReadTier::BlockCache),
            Self::Unverified => {
                options.set_verify_checksums(false);
                options.fill_cache(false);
            }
        }
        options
    }
}

impl RocksStore {
    /// Reads, and reads a second time if that finds damage. An entry that is removed or moved
    /// during a read can seem to have lost a body or a file, so damage only counts if a snapshot
    /// has it too. Other reads do without one, because it takes RocksDB's mutex.
    pub(super) fn twice<T>(&self, read: impl Fn(Mode<'_>) -> Result<T, Error>) -> Result<T, Error> {
        match read(Mode::Latest) {
            Err(error) if error.is_damage() => loop {
                let deletions = self.disk.files.deletions();
                match read(Mode::Within(&self.disk.db.snapshot())) {
                    Err(Error::Damaged { .. }) if deletions != self.disk.files.deletions() => {}
                    again => return again,
                }
            },
            first => first,
        }
    }

    pub(super) fn value(
        &self,
        family: &ColumnFamily,
        key: &[u8],
        mode: Mode<'_>,
    ) -> Result<Option<Vec<u8>>, Error> {
        self.disk
            .db
            .get_cf_opt(family, key, &mode.options())
            .map_err(|error| self.read_error(&error))
    }

    /// Checks a value from RocksDB and returns its payload. An entry that its parity corrects is
    /// also written anew.
    pub(super) fn payload<'a>(
        &self,
        family: &ColumnFamily,
        key: &[u8],
        value: &'a [u8],
    ) -> Option<Cow<'a, [u8]>> {
        if let Some(payload) = keys::decode_record(key, value) {
            return Some(Cow::Borrowed(payload));
        }
        let corrected = self.correct(key, value)?;
        let payload = Cow::Owned(keys::decode_record(key, &corrected)?.to_vec());
        let _writing = lock(&self.disk.journal);
        if key.len() == keys::ENTRY_KEY_LEN
            && self.value(family, key, Mode::Unverified) == Ok(Some(value.to_vec()))
        {
            let mut batch = WriteBatch::default();
            batch.single_delete_cf(family, key);
            batch.put_cf(family, key, corrected);
            // If this fails or a crash undoes it, the next read corrects the value again.
            let _ = self.disk.db.write(batch);
        }
        Some(payload)
    }

    fn correct(&self, key: &[u8], value: &[u8]) -> Option<Vec<u8>> {
        let corrected = keys::corrected(key, value)?;
        tracing::warn!(path = %self.path().display(), "a damaged record is corrected from its parity: check the disk");
        METRICS.corrections.inc();
        Some(corrected)
    }

    /// The payload of an entry or a body, from the payload that RocksDB has for it. `None` if it is
    /// corrupt.
    pub(super) fn follow(
        &self,
        key: &[u8],
        stored: &[u8],
        mode: Mode<'_>,
    ) -> Result<Option<Bytes>, Error> {
        let Some(place) = Place::decode(stored) else {
            return Ok(Some(Bytes::copy_from_slice(stored)));
        };
        let mut value = self.read_file(place, mode)?;
        if keys::decode_record(key, &value).is_none() {
            let Some(corrected) = self.correct(key, &value) else {
                return Ok(None);
            };
            self.disk
                .places()
                .files
                .entry(place.file)
                .and_modify(|usage| usage.has_corrections = true);
            value = corrected;
        }
        let value = Bytes::from(value);
        Ok(Some(value.slice_ref(files::payload(&value))))
    }

    fn read_file(&self, place: Place, mode: Mode<'_>) -> Result<Vec<u8>, Error> {
        self.disk
            .files
            .read(place, !matches!(mode, Mode::FromMemory))
            .map_err(|error| {
                let reason = format!(
                    "cannot read {}: {error}",
                    self.disk.files.path(place.file).display()
                );
                match error.kind() {
                    io::ErrorKind::NotFound => Error::Damaged {
                        path: self.path().into(),
                        reason,
                    },
                    _ => Error::Io(reason),
                }
            })
    }

    /// Like [`RocksStore::follow`], from RocksDB's value.
    pub(super) fn resolve(
        &self,
        key: &[u8],
        value: &[u8],
        mode: Mode<'_>,
    ) -> Result<Option<Bytes>, Error> {
        self.payload(self.entries(), key, value)
            .map_or(Ok(None), |stored| self.follow(key, &stored, mode))
    }

    /// `None` if the body is missing or corrupt.
    pub(super) fn read_body(&self, key: &BodyKey, mode: Mode<'_>) -> Result<Option<Bytes>, Error> {
        let encoded = keys::body(key);
        let value = self.value(self.entries(), &keys::body(key), mode)?;
        let body = value.map_or(Ok(None), |value| self.resolve(&encoded, &value, mode));
        if !matches!(body, Ok(Some(_))) && !matches!(mode, Mode::FromMemory) {
            self.disk.places().note_damage(Key::Body(Box::new(*key)));
        }
        body
    }

    /// Decodes the entry that RocksDB has this key and value for.
    pub(super) fn decode(
        &self,
        key: &[u8],
        value: &[u8],
        mode: Mode<'_>,
    ) -> Result<Stripped, Error> {
        let (group, index) = keys::entry_group(key)
            .zip(keys::entry_index(key))
            .unwrap_or_default();
        let payload = self
            .resolve(key, value, mode)
            .map_err(|error| entry_error(group, index, error))?;
        payload
            .and_then(|payload| keys::split_entry(index, &payload))
            .ok_or(Error::Corrupt { group, index })
    }

    pub(super) fn read_stripped(
        &self,
        (group, generation, index): (GroupId, u32, u64),
        mode: Mode<'_>,
    ) -> Result<Option<Stripped>, Error> {
        let key = keys::entry(group, generation, index);
        let value = self
            .value(self.entries(), &key, mode)
            .map_err(|error| entry_error(group, index, error))?;
        value
            .map(|value| self.decode(&key, &value, mode))
            .transpose()
    }

    pub(super) fn read_entry(
        &self,
        at: (GroupId, u32, u64),
        mode: Mode<'_>,
    ) -> Result<Option<LogEntry>, Error> {
        self.read_stripped(at, mode)?
            .map(|stripped| join(at.0, stripped, |key| self.read_body(key, mode)))
            .transpose()
    }

    /// Reads the entries in `range` while `len` of them is within `bytes_max` together, and passes
    /// each through `finish`.
    pub(super) fn read_range<T>(
        &self,
        (group, generation, range): (GroupId, u32, Range<u64>),
        (bytes_max, len): (usize, fn(&Stripped) -> usize),
        finish: impl Fn(Stripped, Mode<'_>) -> Result<T, Error>,
    ) -> Result<Vec<T>, Error> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let bound = |index| keys::entry(group, generation, index).to_vec();
        self.twice(|mode| {
            let mut rows = self.rows(self.entries(), bound(range.start)..bound(range.end), mode);
            let mut found = Vec::new();
            let mut bytes = 0;
            let mut next = range.start;
            rows.seek_to_first();
            while let Some((key, value)) = rows.item() {
                let fits = |len: usize| found.is_empty() || bytes + len <= bytes_max;
                let place = keys::decode_record(key, value).and_then(Place::decode);
                if !fits(place.map_or(0, |place| place.len as usize)) {
                    break;
                }
                let stripped = self.decode(key, value, mode)?;
                if !fits(len(&stripped)) {
                    break;
                }
                bytes += len(&stripped);
                next = stripped.entry.index + 1;
                found.push(finish(stripped, mode)?);
                rows.next();
            }
            rows.status()
                .map_err(|error| entry_error(group, next, self.read_error(&error)))?;
            Ok(found)
        })
    }

    /// See [`warren_cluster::log::LogStore::remains`]. With `skips_unreadable`, what the device
    /// cannot read is damage.
    pub(super) fn read_remains(
        &self,
        key: &[u8],
        index: u64,
        skips_unreadable: bool,
    ) -> Result<Option<Remains>, Error> {
        let Some(Inspected {
            payload,
            damage,
            spare,
        }) = self.inspect(key, skips_unreadable)?
        else {
            return Ok(None);
        };
        let whole = spare.as_ref().unwrap_or(&payload);
        let (Some(head), mut bodies) = (keys::split_entry(index, whole), BTreeMap::new()) else {
            return Ok(None);
        };
        for reference in &head.references {
            bodies.extend(
                self.inspect(&keys::body(&reference.key), skips_unreadable)?
                    .map(|body| (reference.key, body)),
            );
        }
        // The damage is put together in the same way as the data.
        let join = |own: &Bytes, part: fn(&Inspected) -> &[u8]| {
            let entry = LogEntry {
                data: own.slice(whole.len() - head.entry.data.len()..),
                ..head.entry
            };
            let Ok(joined) = Stripped {
                entry,
                references: head.references.clone(),
            }
            .join(|key, out| {
                out.put_slice(bodies.get(key).map_or(&[], part));
                Ok::<_, Infallible>(())
            });
            joined
        };
        let both = join(&payload, |body| &body.payload).zip(join(&damage, |body| &body.damage));
        let (Some((mut remains, damage)), mut end) = (both, 0) else {
            return Ok(None);
        };
        for run in damage.entry.data.chunk_by(u8::eq) {
            end += run.len();
            remains
                .holes
                .extend((run[0] == 1).then(|| end - run.len()..end));
        }
        Ok(if spare.is_some() {
            remains.restore(&head.entry.data)
        } else {
            Some(remains)
        })
    }

    /// The record of an entry or a body, which may be damaged. `None` if nothing of it is found.
    fn inspect(&self, key: &[u8], skips_unreadable: bool) -> Result<Option<Inspected>, Error> {
        let read = self.twice(|mode| {
            // A damaged table may have left the second copy of the place.
            let (family, stored_key) = match self.value(self.entries(), key, mode) {
                Err(error) if error.is_damage() => (self.replicas(), keys::place(key)),
                _ => (self.entries(), key.to_vec()),
            };
            let value = self.value(family, &stored_key, mode)?.unwrap_or_default();
            let Some(stored) = self.payload(family, &stored_key, &value) else {
                return Ok(None);
            };
            let intact = |payload: Bytes| Inspected {
                damage: vec![0; payload.len()].into(),
                payload,
                spare: None,
            };
            let Some(place) = Place::decode(&stored) else {
                return Ok(Some(intact(stored.into_owned().into())));
            };
            let value = match self.read_file(place, mode) {
                Err(Error::Io(_)) if skips_unreadable => self.disk.files.read_pages(place),
                read => read?,
            };
            let is_intact = keys::decode_record(key, &value).is_some();
            Ok(
                match if is_intact {
                    Some(value.clone())
                } else {
                    keys::corrected(key, &value)
                } {
                    Some(value) => Some(intact(Bytes::copy_from_slice(files::payload(&value)))),
                    None => files::inspect(key, &value.into()),
                },
            )
        });
        read.or_else(|error| {
            if error.is_damage() {
                Ok(None)
            } else {
                Err(error)
            }
        })
    }
}

/// Makes an entry of `group` whole with the bodies that `read` returns.
pub(super) fn join(
    group: GroupId,
    stripped: Stripped,
    read: impl Fn(&BodyKey) -> Result<Option<Bytes>, Error>,
) -> Result<LogEntry, Error> {
    let index = stripped.entry.index;
    let joined =
        stripped.join(|key, out| read(key).map(|body| out.put_slice(&body.unwrap_or_default())));
    let joined = joined.map_err(|error| entry_error(group, index, error))?;
    joined
        .and_then(Remains::whole)
        .ok_or(Error::Corrupt { group, index })
}

/// Makes an error of the device name the entry that was being read.
fn entry_error(group: GroupId, index: u64, error: Error) -> Error {
    match error {
        Error::Io(reason) => Error::Unreadable {
            group,
            index,
            reason,
        },
        damage => damage,
    }
}

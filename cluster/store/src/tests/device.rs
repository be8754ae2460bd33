//! A faulty device below one directory. It replaces the C library's functions, so it gets RocksDB's
//! calls too.

#![expect(unsafe_code, reason = "this replaces functions of the C library")]

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::c_int;
use std::fs;
use std::ops::Range;
use std::os::fd::{AsRawFd as _, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::io::Errno;

use super::Directory;
use crate::journal::RING_FILE;

pub(super) const PAGE: usize = 4 << 10;
const SECTOR: usize = 512;

static DEVICES: Mutex<BTreeMap<PathBuf, Arc<Mutex<Device>>>> = Mutex::new(BTreeMap::new());

thread_local! {
    /// The number of syncs that this thread has made.
    pub(super) static SYNCS: Cell<u64> = const { Cell::new(0) };
    /// Whether this thread is doing upkeep's work.
    pub(super) static IS_UPKEEP: Cell<bool> = const { Cell::new(false) };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// [`Device::image`] gets what is on the disk.
    PowerCut,
    /// It gets all that was written.
    Kill,
    /// From then on, writes are cut short and fail.
    Full,
    /// From then on, every third read fails.
    FailingReads,
}

/// A sync that the store might leave out. The device ignores it, which comes to the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    Records,
    Copies,
    Directory,
    Log,
    Ring,
    LogBeforeDeletion,
}

pub(super) struct Random(pub(super) u64);

impl Random {
    pub(super) fn below(&mut self, end: usize) -> usize {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % end
    }
}

pub(super) struct Device {
    directory: PathBuf,
    random: Random,
    fault: Fault,
    bug: Option<Bug>,
    /// The number of writes and syncs until the fault.
    calls_left: usize,
    /// The durable length of each file, and the names that the directory durably has.
    synced: BTreeMap<String, usize>,
    named: BTreeSet<String>,
    /// The durable content of the one file that is overwritten.
    ring: Vec<u8>,
    /// For each page, by its file and its offset: the contents that it has had, oldest first.
    versions: BTreeMap<(String, usize), Vec<Vec<u8>>>,
    pub(super) image: Option<Directory>,
}

/// A file in which one page is wrong.
pub(super) struct Harm {
    pub(super) name: String,
    /// The wrong bytes.
    pub(super) bytes: Range<usize>,
    /// Of the whole file.
    pub(super) content: Vec<u8>,
    /// Whether only bytes that were not synced are wrong, so that a power cut can do this to a
    /// sound device.
    pub(super) is_power_cut: bool,
}

/// Takes the device away on drop.
pub(super) struct Attached(pub(super) Arc<Mutex<Device>>);

impl Drop for Attached {
    fn drop(&mut self) {
        let directory = self.0.lock().directory.clone();
        DEVICES.lock().remove(&directory);
    }
}

fn lens(directory: &Path) -> BTreeMap<String, usize> {
    let files = fs::read_dir(directory)
        .expect("a readable directory")
        .flatten();
    files
        .filter_map(|file| {
            Some((
                file.file_name().into_string().ok()?,
                file.metadata().ok()?.len() as usize,
            ))
        })
        .collect()
}

fn is_appended(name: &str) -> bool {
    [".log", ".blob", ".sst"]
        .iter()
        .any(|ending| name.ends_with(ending))
}

/// Whether a power cut can harm what follows the synced length of this file. Others are synced
/// before they get their name.
fn can_be_torn(name: &str) -> bool {
    is_appended(name) || name.starts_with("MANIFEST") || name.ends_with("SYNCED")
}

impl Device {
    /// After a kill, `earlier` is the device that knows what is durable. Otherwise everything is.
    pub(super) fn attach(
        directory: &Directory,
        earlier: Option<&Self>,
        (fault, calls_left): (Fault, usize),
        bug: Option<Bug>,
        random: Random,
    ) -> Attached {
        let directory = directory.0.canonicalize().expect("the directory exists");
        let synced = earlier.map_or_else(|| lens(&directory), |earlier| earlier.synced.clone());
        let named = earlier.map_or_else(
            || synced.keys().cloned().collect(),
            |earlier| earlier.named.clone(),
        );
        let ring = earlier.map_or_else(
            || fs::read(directory.join(RING_FILE)).unwrap_or_default(),
            |earlier| earlier.ring.clone(),
        );
        let device = Self {
            directory: directory.clone(),
            random,
            fault,
            bug,
            calls_left,
            synced,
            named,
            ring,
            versions: BTreeMap::new(),
            image: None,
        };
        Attached(
            DEVICES
                .lock()
                .entry(directory)
                .insert_entry(Arc::new(Mutex::new(device)))
                .get()
                .clone(),
        )
    }

    /// Counts a call. Returns whether the device is full.
    fn count(&mut self) -> bool {
        self.calls_left = self.calls_left.saturating_sub(1);
        if self.calls_left == 0 && matches!(self.fault, Fault::PowerCut | Fault::Kill) {
            self.crash();
        }
        self.calls_left == 0 && self.fault == Fault::Full
    }

    /// Makes the image, unless there is one. In a power cut, a file loses any part of what is not
    /// synced: its name, its end, or single pages.
    pub(super) fn crash(&mut self) {
        if self.image.is_some() {
            return;
        }
        let image = Directory::new();
        for name in lens(&self.directory).into_keys() {
            let Ok(mut bytes) = fs::read(self.directory.join(&name)) else {
                continue;
            };
            if self.fault == Fault::PowerCut && can_be_torn(&name) {
                if is_appended(&name) && !self.named.contains(&name) && self.random.below(2) == 0 {
                    continue;
                }
                let synced = self
                    .synced
                    .get(&name)
                    .map_or(0, |synced| bytes.len().min(*synced));
                let kept = [
                    synced,
                    bytes.len(),
                    bytes.len(),
                    synced + self.random.below(bytes.len() - synced + 1),
                ];
                bytes.truncate(kept[self.random.below(kept.len())]);
                for _ in 0..self.random.below(3) {
                    let page = (synced + self.random.below(bytes.len() - synced + 1)) / PAGE * PAGE;
                    bytes
                        .iter_mut()
                        .take(page + PAGE)
                        .skip(page.max(synced))
                        .for_each(|byte| *byte = 0);
                }
            }
            if self.fault == Fault::PowerCut && name == RING_FILE {
                if !self.named.contains(&name) && self.random.below(2) == 0 {
                    continue;
                }
                self.ring.resize(bytes.len(), 0);
                let sectors = bytes.chunks_mut(SECTOR).zip(self.ring.chunks(SECTOR));
                sectors
                    .filter(|_| self.random.below(3) == 0)
                    .for_each(|(new, old)| new.copy_from_slice(old));
            }
            image.file(&name, &bytes);
        }
        self.image = Some(image);
    }

    /// Notes the present content of each page, to which [`Device::harms`] can set it back.
    pub(super) fn remember_pages(&mut self) {
        for name in lens(&self.directory).into_keys() {
            let Ok(content) = fs::read(self.directory.join(&name)) else {
                continue;
            };
            for (start, page) in (0..).step_by(PAGE).zip(content.chunks(PAGE)) {
                let versions = self.versions.entry((name.clone(), start)).or_default();
                if versions.last().is_none_or(|last| last != page) {
                    versions.push(page.to_vec());
                }
            }
        }
    }

    /// For each page of each file: it reads as zeros, the device has lost all writes to it but the
    /// first, and the device has lost the last write to it.
    pub(super) fn harms(&self) -> Vec<Harm> {
        let mut harms = Vec::new();
        for ((name, start), versions) in &self.versions {
            let Ok(original) = fs::read(self.directory.join(name)) else {
                continue;
            };
            let page = *start..original.len().min(start + PAGE);
            let earlier = &versions[..versions.len() - 1];
            let mut replacements = BTreeSet::from([Vec::new()]);
            replacements.extend(earlier.first().cloned());
            replacements.extend(earlier.last().cloned());

            for mut replacement in replacements {
                replacement.resize(page.len(), 0);
                let mut content = original.clone();
                content[page.clone()].copy_from_slice(&replacement);
                let Some(first_wrong) = page.clone().find(|at| content[*at] != original[*at])
                else {
                    continue;
                };
                let is_power_cut =
                    can_be_torn(name) && first_wrong >= self.synced.get(name).copied().unwrap_or(0);
                harms.push(Harm {
                    name: name.clone(),
                    bytes: first_wrong..page.end,
                    content,
                    is_power_cut,
                });
            }
        }
        harms
    }

    /// `name` is empty for the directory.
    fn sync(&mut self, name: &str, file: BorrowedFd<'_>) -> Result<usize, Errno> {
        self.count();
        let parity = name
            .strip_suffix(".blob")
            .and_then(|name| name.bytes().next_back())
            .map(|digit| digit % 2);
        let is_ignored = self.bug.is_some_and(|bug| match bug {
            Bug::Records => parity == Some(0),
            Bug::Copies => parity == Some(1),
            Bug::Directory => name.is_empty(),
            Bug::Log => {
                name.ends_with(".log") && std::thread::current().name() == Some("log-writer")
            }
            Bug::Ring => name == RING_FILE,
            Bug::LogBeforeDeletion => name.ends_with(".log") && IS_UPKEEP.get(),
        });
        match name {
            _ if is_ignored || self.image.is_some() => {}
            "" => self.named = lens(&self.directory).into_keys().collect(),
            RING_FILE => self.ring = fs::read(self.directory.join(RING_FILE)).expect("it is open"),
            _ => {
                _ = self
                    .synced
                    .insert(name.to_owned(), rustix::fs::fstat(file)?.st_size as usize)
            }
        }
        self.count();
        Ok(0)
    }
}

/// Calls `act` with the device and the name of `file`, if it has a device, and returns as a C
/// function does.
fn call(
    file: BorrowedFd<'_>,
    act: impl FnOnce(Option<(&mut Device, &str)>) -> Result<usize, Errno>,
) -> isize {
    unsafe extern "C" {
        safe fn __errno_location() -> *mut c_int;
    }
    let is_watched = !DEVICES.lock().is_empty();
    let path = is_watched
        .then(|| fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).ok())
        .flatten();
    let found = path.as_deref().and_then(|path| {
        let on = |directory| {
            Some((
                DEVICES.lock().get(directory)?.clone(),
                path.strip_prefix(directory).ok()?.to_str()?,
            ))
        };
        path.ancestors().find_map(on)
    });
    let result = match found {
        Some((device, name)) => act(Some((&mut device.lock(), name))),
        None => act(None),
    };
    result.map(usize::cast_signed).unwrap_or_else(|error| {
        // SAFETY: the pointer is this thread's own.
        unsafe { *__errno_location() = error.raw_os_error() };
        -1
    })
}

fn write_with(
    file: BorrowedFd<'_>,
    bytes: &[u8],
    write: impl FnOnce(&[u8]) -> Result<usize, Errno>,
) -> isize {
    call(file, |device| {
        match device.is_some_and(|(device, _)| device.count()) {
            true if bytes.len() < 2 * PAGE => Err(Errno::NOSPC),
            true => write(&bytes[..PAGE]).and(Err(Errno::NOSPC)),
            false => write(bytes),
        }
    })
}

#[unsafe(no_mangle)]
extern "C" fn fsync(file: BorrowedFd<'_>) -> c_int {
    SYNCS.set(SYNCS.get() + 1);
    call(file, |device| {
        device.map_or(Ok(0), |(device, name)| device.sync(name, file))
    }) as c_int
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(file: BorrowedFd<'_>) -> c_int {
    fsync(file)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn write(file: BorrowedFd<'_>, bytes: *const u8, len: usize) -> isize {
    // SAFETY: the C function's callers promise that.
    write_with(
        file,
        unsafe { std::slice::from_raw_parts(bytes, len) },
        |bytes| rustix::io::write(file, bytes),
    )
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite(file: BorrowedFd<'_>, bytes: *const u8, len: usize, at: u64) -> isize {
    // SAFETY: as above.
    write_with(
        file,
        unsafe { std::slice::from_raw_parts(bytes, len) },
        |bytes| rustix::io::pwrite(file, bytes, at),
    )
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite64(
    file: BorrowedFd<'_>,
    bytes: *const u8,
    len: usize,
    at: u64,
) -> isize {
    // SAFETY: it is the same function.
    unsafe { pwrite(file, bytes, len, at) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pread(
    file: BorrowedFd<'_>,
    buffer: *mut std::mem::MaybeUninit<u8>,
    len: usize,
    at: u64,
) -> isize {
    let fails = |device: &mut Device| {
        device.fault == Fault::FailingReads && device.calls_left == 0 && device.random.below(3) == 0
    };
    // SAFETY: as above.
    let buffer = unsafe { std::slice::from_raw_parts_mut(buffer, len) };
    call(file, |device| {
        if device.is_some_and(|(device, _)| fails(device)) {
            Err(Errno::IO)
        } else {
            rustix::io::pread(file, buffer, at).map(|(read, _)| read.len())
        }
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pread64(
    file: BorrowedFd<'_>,
    buffer: *mut std::mem::MaybeUninit<u8>,
    len: usize,
    at: u64,
) -> isize {
    // SAFETY: it is the same function.
    unsafe { pread(file, buffer, len, at) }
}

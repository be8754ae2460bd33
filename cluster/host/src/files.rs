//! What Linux can do with a file beyond reading and writing it.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSliceMut, Write as _};
use std::num::NonZeroU64;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use rustix::fs::{Advice, FallocateFlags, OFlags, fadvise, fallocate};
use rustix::io::{ReadWriteFlags, preadv2};

/// Reads as much as the page cache has. Fails with `WouldBlock` if it has nothing.
pub fn read_cached(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    Ok(preadv2(
        file,
        &mut [IoSliceMut::new(buffer)],
        offset,
        ReadWriteFlags::NOWAIT,
    )?)
}

/// Makes the kernel read these bytes into the page cache, and does not wait for that.
pub fn prefetch(file: &File, offset: u64, len: u64) -> io::Result<()> {
    Ok(fadvise(
        file,
        offset,
        NonZeroU64::new(len),
        Advice::WillNeed,
    )?)
}

/// Advises the kernel to remove the file from the page cache.
pub fn evict(file: &File) {
    let _ = fadvise(file, 0, None, Advice::DontNeed);
}

/// Gives the file `len` bytes of the disk without writing them.
pub fn allocate(file: &File, len: u64) -> io::Result<()> {
    Ok(fallocate(file, FallocateFlags::empty(), 0, len)?)
}

/// Frees the whole blocks among these bytes.
pub fn punch_hole(file: &File, offset: u64, len: u64) -> io::Result<()> {
    Ok(fallocate(
        file,
        FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
        offset,
        len,
    )?)
}

/// Whether the file system supports direct IO. Network and FUSE file systems may not.
pub fn supports_direct_io(path: &Path) -> bool {
    const BLOCK: usize = 4 << 10;
    let block = vec![0; 2 * BLOCK];
    let begin = block.as_ptr().align_offset(BLOCK);
    let flags = (OFlags::TMPFILE | OFlags::DIRECT).bits().cast_signed();
    let written = block.get(begin..begin + BLOCK).map(|block| {
        let file = OpenOptions::new()
            .write(true)
            .mode(0o600)
            .custom_flags(flags)
            .open(path);
        file.and_then(|mut file| file.write_all(block))
    });
    matches!(written, Some(Ok(())))
}

//! What Linux can do with a file beyond reading and writing it.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSliceMut, Write as _};
use std::num::NonZeroU64;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use rustix::fs::{Advice, FallocateFlags, OFlags, fadvise, fallocate};
use rustix::io::{ReadWriteFlags, preadv2};

/// The alignment that direct IO needs for buffers and lengths, in bytes.
const DIRECT_IO_BLOCK_LEN: usize = 4 << 10;

/// Reads from `offset` as many bytes as the page cache has, without waiting for the disk. Returns
/// their number.
///
/// # Errors
/// Fails with `WouldBlock` if the page cache has none of the bytes, or with the read's error.
pub fn read_from_page_cache(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut buffers = [IoSliceMut::new(buffer)];
    let read_len = preadv2(file, &mut buffers, offset, ReadWriteFlags::NOWAIT)?;
    Ok(read_len)
}

/// Makes the kernel read `len` bytes from `offset` into the page cache, and does not wait for that.
/// A `len` of 0 means the rest of the file.
///
/// # Errors
/// Fails if the kernel refuses the advice for this kind of file.
pub fn prefetch_into_page_cache(file: &File, offset: u64, len: u64) -> io::Result<()> {
    fadvise(file, offset, NonZeroU64::new(len), Advice::WillNeed)?;
    Ok(())
}

/// Advises the kernel to remove the file from the page cache. A failure is ignored.
pub fn evict_from_page_cache(file: &File) {
    let _ = fadvise(file, 0, None, Advice::DontNeed);
}

/// Reserves disk space for the file's first `len` bytes, without writing them.
///
/// # Errors
/// Fails if the disk is full, or the file system cannot reserve space.
pub fn preallocate(file: &File, len: u64) -> io::Result<()> {
    fallocate(file, FallocateFlags::empty(), 0, len)?;
    Ok(())
}

/// Frees the whole disk blocks within `len` bytes from `offset`. The range then reads as zeros, and
/// the file keeps its length.
///
/// # Errors
/// Fails if the file system does not support holes, or with an IO error.
pub fn punch_hole(file: &File, offset: u64, len: u64) -> io::Result<()> {
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fallocate(file, flags, offset, len)?;
    Ok(())
}

/// Finds out whether the file system of a directory supports direct IO, by writing a block to a
/// temporary file in it. Network and FUSE file systems may not.
pub fn supports_direct_io(directory: &Path) -> bool {
    // A buffer of two blocks contains one that is aligned.
    let buffer = vec![0; 2 * DIRECT_IO_BLOCK_LEN];
    let start = buffer.as_ptr().align_offset(DIRECT_IO_BLOCK_LEN);
    let Some(aligned_block) = buffer.get(start..start + DIRECT_IO_BLOCK_LEN) else {
        return false;
    };

    let flags = OFlags::TMPFILE | OFlags::DIRECT;
    let mut options = OpenOptions::new();
    options
        .write(true)
        .mode(0o600)
        .custom_flags(flags.bits().cast_signed());
    let Ok(mut file) = options.open(directory) else {
        return false;
    };
    file.write_all(aligned_block).is_ok()
}

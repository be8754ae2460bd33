//! The format of a backup file. All integers are little-endian.
//!
//! ```text
//! file  = "WARRENBK" version:u32 frame*
//! frame = len:u32 !len:u32 checksum:u32 record        (len bytes: a `Record` of backup.proto)
//! ```
//!
//! A checksum is the CRC-32 of all records so far, so it also exposes a frame that is missing,
//! repeated or misplaced. The last record is the end mark, and nothing follows it.

use std::io::{self, Read, Write};

use bytes::Bytes;
use crc32fast::Hasher;
use prost::Message as _;
use warren_broker::cluster_port;
use warren_proto::backup::{Record, record::Kind};

const MAGIC: [u8; 8] = *b"WARRENBK";
const VERSION: u32 = 2;

/// Why a file is not a usable backup. Each error text is printed after the file's name.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("cannot be read: {0}")]
    Io(#[from] io::Error),
    #[error("is not a backup")]
    NotABackup,
    #[error("has format version {0}, but this build reads only version {VERSION}")]
    Version(u32),
    #[error("has records of format version {0}, which only the warrenctl of a newer release reads")]
    NewerRecords(u32),
    #[error("is cut short: it ends after {0} bytes, before its end mark")]
    Truncated(u64),
    #[error("is damaged in the record at byte {0}")]
    Damaged(u64),
}

/// Writes the frames of a backup file.
pub(super) struct Writer<W> {
    output: W,
    running_checksum: Hasher,
}

impl<W: Write> Writer<W> {
    /// Begins the file with its magic number and version.
    pub(super) fn new(mut output: W) -> io::Result<Self> {
        output.write_all(&MAGIC)?;
        output.write_all(&VERSION.to_le_bytes())?;
        let running_checksum = Hasher::new();
        Ok(Self {
            output,
            running_checksum,
        })
    }

    /// Appends a frame with an encoded record.
    pub(super) fn write_record(&mut self, record: &[u8]) -> io::Result<()> {
        let len = u32::try_from(record.len()).map_err(io::Error::other)?;
        self.running_checksum.update(record);
        let head = [len, !len, self.running_checksum.clone().finalize()];
        self.output
            .write_all(head.map(u32::to_le_bytes).as_flattened())?;
        self.output.write_all(record)
    }
}

/// Reads and checks the frames of a backup file.
pub(super) struct Reader<R> {
    input: R,
    running_checksum: Hasher,
    /// How many bytes were read.
    position: u64,
}

impl<R: Read> Reader<R> {
    /// Reads and checks the file's magic number and version.
    pub(super) fn new(input: R) -> Result<Self, Error> {
        let mut reader = Self {
            input,
            running_checksum: Hasher::new(),
            position: 0,
        };
        if reader.read_bytes(MAGIC.len() as u32)? != MAGIC {
            return Err(Error::NotABackup);
        }
        match reader.read_u32()? {
            VERSION => Ok(reader),
            other => Err(Error::Version(other)),
        }
    }

    /// Reads the next record, and returns it both decoded and encoded. Must not be called after the
    /// end mark.
    pub(super) fn read_record(&mut self) -> Result<(Kind, Bytes), Error> {
        let start = self.position;
        let len = self.read_u32()?;
        let inverted = self.read_u32()?;
        let checksum = self.read_u32()?;
        if len != !inverted {
            return Err(Error::Damaged(start));
        }
        let record = Bytes::from(self.read_bytes(len)?);
        self.running_checksum.update(&record);
        if self.running_checksum.clone().finalize() != checksum {
            return Err(Error::Damaged(start));
        }
        let kind = decode_record(&record).ok_or(Error::Damaged(start))?;
        if let Kind::Header(header) = &kind
            && header.version > cluster_port::supported_versions().newest_supported().into()
        {
            return Err(Error::NewerRecords(header.version));
        }
        if matches!(kind, Kind::End(_)) {
            let trailing_bytes = self.input.read(&mut [0])?;
            if trailing_bytes > 0 {
                return Err(Error::Damaged(self.position));
            }
        }
        Ok((kind, record))
    }

    fn read_u32(&mut self) -> Result<u32, Error> {
        let bytes = self
            .read_bytes(4)?
            .try_into()
            .expect("four bytes were read");
        Ok(u32::from_le_bytes(bytes))
    }

    /// Reads exactly `len` bytes.
    fn read_bytes(&mut self, len: u32) -> Result<Vec<u8>, Error> {
        // A damaged `len` must not cause a huge allocation, so the buffer grows as data arrives.
        let mut bytes = Vec::new();
        let mut limited_input = self.input.by_ref().take(len.into());
        limited_input.read_to_end(&mut bytes)?;
        self.position += bytes.len() as u64;

        if bytes.len() != len as usize {
            return Err(Error::Truncated(self.position));
        }
        Ok(bytes)
    }
}

/// Decodes a record; `None` if it is invalid or of an unknown kind.
pub(super) fn decode_record(record: &Bytes) -> Option<Kind> {
    Record::decode(record.clone()).ok()?.kind
}

pub(super) fn encode_record(kind: Kind) -> Bytes {
    Record { kind: Some(kind) }.encode_to_vec().into()
}

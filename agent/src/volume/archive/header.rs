//! Encodes and decodes the headers that precede a file's data in a tar archive.
//!
//! The encoder writes the POSIX (pax) format, and stores extended attributes and sparse files as
//! GNU tar does. The decoder also reads the ustar and GNU formats.

use std::io::{self, BufRead, ErrorKind, Read};

use tar::{EntryType, GnuExtSparseHeader, GnuSparseHeader, Header};

pub(super) const BLOCK_BYTES: u64 = 512;
/// The number of nanoseconds in one second.
pub(super) const NANOS_PER_SECOND: i128 = 1_000_000_000;
/// The maximum size of one file's extended headers, which contain its long names and attributes.
/// The size is limited because these headers are kept in memory.
const MAX_EXTENDED_HEADER_BYTES: u64 = 16 << 20;
const ATTRIBUTE_KEY_PREFIX: &[u8] = b"SCHILY.xattr.";
/// The size of the field for a file name in a header block.
const NAME_BYTES: usize = 100;

type KeyValuePairs = Vec<(Vec<u8>, Vec<u8>)>;

/// The metadata of one file in a tar archive. The tar format calls such a file a member.
pub(super) struct ArchiveMember {
    pub(super) kind: EntryType,
    pub(super) path: Vec<u8>,
    /// The target of a hard or symbolic link.
    pub(super) link: Vec<u8>,
    pub(super) mode: u32,
    /// The user ID and the group ID of the file's owner.
    pub(super) owner: (u32, u32),
    /// The major and minor number, if the file is a device.
    pub(super) device: (u32, u32),
    /// The time of the last modification, in nanoseconds since 1970.
    pub(super) modified: i128,
    pub(super) accessed: i128,
    pub(super) attributes: KeyValuePairs,
    pub(super) size: u64,
    /// The offset and length of each part of the file that contains data. Holes are not listed. In
    /// the archive, the data of these parts follows the header.
    pub(super) extents: Vec<(u64, u64)>,
}

impl ArchiveMember {
    /// Returns the number of data bytes that follow the header in the archive. The holes of a
    /// sparse file are not counted.
    pub(super) fn stored_bytes(&self) -> u64 {
        self.extents.iter().fold(0, |sum: u64, (_, length)| sum.saturating_add(*length))
    }

    pub(super) fn encode(&self) -> io::Result<Vec<u8>> {
        let mut records = Vec::new();
        let mut sparse_map = Vec::new();
        let mut add = |key: &[u8], value: &[u8]| append_pax_record(&mut records, key, value);
        add(b"mtime", format_pax_time(self.modified).as_bytes());
        add(b"atime", format_pax_time(self.accessed).as_bytes());
        let mut path = self.path.clone();
        if self.stored_bytes() < self.size {
            add(b"GNU.sparse.major", b"1");
            add(b"GNU.sparse.minor", b"0");
            add(b"GNU.sparse.name", &self.path);
            add(b"GNU.sparse.realsize", self.size.to_string().as_bytes());
            // Use a different name. Otherwise, a reader that does not support sparse files would
            // extract the sparse map as the real file.
            path = [b"GNUSparseFile.0/".as_slice(), &self.path].concat();
            sparse_map.extend(format!("{}\n", self.extents.len() + 1).bytes());
            for (offset, length) in self.extents.iter().copied().chain([(self.size, 0)]) {
                sparse_map.extend(format!("{offset}\n{length}\n").bytes());
            }
            pad_to_block(&mut sparse_map);
        } else if path.len() > NAME_BYTES {
            add(b"path", &path);
        }
        if self.link.len() > NAME_BYTES {
            add(b"linkpath", &self.link);
        }
        for (name, value) in &self.attributes {
            let name = replace_bytes(&replace_bytes(name, b"%", b"%25"), b"=", b"%3D");
            add(&[ATTRIBUTE_KEY_PREFIX, &name].concat(), value);
        }
        let mut header = Header::new_ustar();
        header.set_mode(self.mode);
        header.set_uid(self.owner.0.into());
        header.set_gid(self.owner.1.into());
        header.set_mtime(u64::try_from(self.modified / NANOS_PER_SECOND).unwrap_or(0));
        header.set_device_major(self.device.0)?;
        header.set_device_minor(self.device.1)?;
        write_name_field(&mut header.as_old_mut().linkname, &self.link);
        let mut block = |kind: EntryType, name: &[u8], size: u64| {
            write_name_field(&mut header.as_old_mut().name, name);
            header.set_entry_type(kind);
            header.set_size(size);
            let sum = format!("{:06o}\0 ", checksum(&header));
            header.as_old_mut().cksum.copy_from_slice(sum.as_bytes());
            *header.as_bytes()
        };
        let pax_header = block(EntryType::XHeader, b"PaxHeader", records.len() as u64);
        let file_header = block(self.kind, &path, sparse_map.len() as u64 + self.stored_bytes());
        pad_to_block(&mut records);
        Ok([pax_header.as_slice(), &records, &file_header, &sparse_map].concat())
    }

    /// Reads the headers of the next file, and stops before the file's data. Returns `None` after
    /// the two empty blocks that mark the end of an archive.
    pub(super) fn decode(input: &mut dyn BufRead) -> io::Result<Option<Self>> {
        let mut records = KeyValuePairs::new();
        let mut bytes_left = MAX_EXTENDED_HEADER_BYTES;
        while let Some(header) = read_header_block(input)? {
            let kind = header.entry_type().as_byte();
            // These types are not files: pax headers (x, g), long names (L, K) and a volume label
            // (V).
            if !b"xgLKV".contains(&kind) {
                return Self::from_header(&header, &records, input).map(Some);
            }
            let size = header.entry_size()?;
            bytes_left =
                bytes_left.checked_sub(size.max(BLOCK_BYTES)).ok_or_else(damaged_archive_error)?;
            let mut data = vec![0; size as usize];
            input.read_exact(&mut data)?;
            skip_padding(input, size)?;
            let name = || data.strip_suffix(b"\0").unwrap_or(&data).to_vec();
            match kind {
                b'x' => records.extend(parse_pax_records(&data).ok_or_else(damaged_archive_error)?),
                b'L' => records.push((b"path".to_vec(), name())),
                b'K' => records.push((b"linkpath".to_vec(), name())),
                _ => {}
            }
        }
        // The first empty block must be followed by a second one.
        match read_header_block(input)? {
            None => Ok(None),
            Some(_) => Err(damaged_archive_error()),
        }
    }

    fn from_header(
        header: &Header,
        records: &KeyValuePairs,
        input: &mut dyn BufRead,
    ) -> io::Result<Self> {
        let get = |key: &str| {
            let record = records.iter().rfind(|(record_key, _)| record_key == key.as_bytes());
            record.map(|(_, value)| value.as_slice())
        };
        let number_or = |key: &str, plain: io::Result<u64>| get(key).map_or(plain, parse_decimal);
        // Some tar implementations leave the user and group fields empty. These fields then count
        // as 0.
        let id = |key: &str, plain: io::Result<u64>| {
            let id = u32::try_from(number_or(key, plain.or(Ok(0)))?).ok();
            id.filter(|id| *id != u32::MAX).ok_or_else(damaged_archive_error)
        };
        let device = |number: io::Result<Option<u32>>| number.ok().flatten().unwrap_or(0);
        let seconds = i128::from(header.mtime().unwrap_or(0) as i64);
        let modified = get("mtime").and_then(parse_pax_time).unwrap_or(seconds * NANOS_PER_SECOND);
        let attribute = |(key, value): &(Vec<u8>, Vec<u8>)| {
            let name = replace_bytes(key.strip_prefix(ATTRIBUTE_KEY_PREFIX)?, b"%3D", b"=");
            Some((replace_bytes(&name, b"%25", b"%"), value.clone()))
        };
        let kind = header.entry_type();
        let (size, extents) = if let Some(size) = get("GNU.sparse.realsize") {
            (parse_decimal(size)?, read_posix_sparse_map(input)?)
        } else if get("GNU.sparse.size").is_some() {
            return Err(io::Error::other(
                "the archive uses an old format for sparse files; create it with \
                 --sparse-version=1.0",
            ));
        } else if kind.is_gnu_sparse() {
            (header.size()?, read_gnu_sparse_map(header, input)?)
        } else if kind.is_file() || kind.is_contiguous() {
            let size = number_or("size", header.entry_size())?;
            (size, vec![(0, size)])
        } else {
            (0, Vec::new())
        };
        let path = header.path_bytes();
        let link = header.link_name_bytes().unwrap_or_default();
        Ok(Self {
            kind,
            path: get("GNU.sparse.name").or(get("path")).unwrap_or(&path).to_vec(),
            link: get("linkpath").unwrap_or(&link).to_vec(),
            mode: header.mode()? & 0o7777,
            owner: (id("uid", header.uid())?, id("gid", header.gid())?),
            device: (device(header.device_major()), device(header.device_minor())),
            modified,
            accessed: get("atime").and_then(parse_pax_time).unwrap_or(modified),
            attributes: records.iter().filter_map(attribute).collect(),
            size,
            extents,
        })
    }
}

/// Returns the number of bytes that must follow `length` bytes to fill their last block.
pub(super) fn padding_length(length: u64) -> usize {
    (length.wrapping_neg() % BLOCK_BYTES) as usize
}

pub(super) fn skip_padding(input: &mut dyn BufRead, length: u64) -> io::Result<()> {
    input.read_exact(&mut [0; BLOCK_BYTES as usize][..padding_length(length)])
}

fn pad_to_block(data: &mut Vec<u8>) {
    data.resize(data.len() + padding_length(data.len() as u64), 0);
}

fn damaged_archive_error() -> io::Error {
    io::Error::new(
        ErrorKind::InvalidData,
        "the archive is damaged, or its format is neither tar nor tar.gz",
    )
}

/// Reads a header block and verifies its checksum. Returns `None` if the block contains only zeros.
fn read_header_block(input: &mut dyn BufRead) -> io::Result<Option<Header>> {
    let mut header = Header::new_old();
    input.read_exact(header.as_mut_bytes())?;
    if *header.as_bytes() == [0; BLOCK_BYTES as usize] {
        return Ok(None);
    }
    if header.cksum().ok() == Some(checksum(&header)) {
        Ok(Some(header))
    } else {
        Err(damaged_archive_error())
    }
}

/// Computes a header's checksum. This is the sum of all bytes in the block, where the checksum
/// field counts as spaces.
fn checksum(header: &Header) -> u32 {
    let sum = |bytes: &[u8]| bytes.iter().map(|byte| u32::from(*byte)).sum::<u32>();
    sum(header.as_bytes()) - sum(&header.as_old().cksum) + sum(&[b' '; 8])
}

fn write_name_field(field: &mut [u8; NAME_BYTES], name: &[u8]) {
    let length = name.len().min(NAME_BYTES);
    field.fill(0);
    field[..length].copy_from_slice(&name[..length]);
}

/// Appends a pax record of the form `LENGTH KEY=VALUE`, followed by a line feed. `LENGTH` is the
/// length of the whole record, including its own digits.
fn append_pax_record(records: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    let digits = |number: usize| number.ilog10() as usize + 1;
    let length_without_digits = key.len() + value.len() + 3;
    let length = (length_without_digits
        + digits(length_without_digits + digits(length_without_digits)))
    .to_string();
    for part in [length.as_bytes(), b" ", key, b"=", value, b"\n"] {
        records.extend_from_slice(part);
    }
}

fn parse_pax_records(mut data: &[u8]) -> Option<KeyValuePairs> {
    let mut records = Vec::new();
    while !data.is_empty() {
        let space = data.iter().position(|byte| *byte == b' ')?;
        let (record, rest) = data.split_at_checked(parse_decimal(&data[..space]).ok()? as usize)?;
        let record = record.get(space + 1..)?.strip_suffix(b"\n")?;
        let mut parts = record.splitn(2, |byte| *byte == b'=');
        records.push((parts.next()?.to_vec(), parts.next()?.to_vec()));
        data = rest;
    }
    Some(records)
}

/// Reads the extents of a POSIX sparse file. The input has one number on each line: first the
/// number of extents, and then each extent's offset and length.
fn read_posix_sparse_map(input: &mut dyn BufRead) -> io::Result<Vec<(u64, u64)>> {
    let mut bytes_read = 0;
    let mut extents = Vec::new();
    let mut next_number = || {
        let mut line = Vec::new();
        bytes_read += Read::take(&mut *input, 32).read_until(b'\n', &mut line)? as u64;
        parse_decimal(line.trim_ascii_end())
    };
    for _ in 0..next_number()? {
        extents.push((next_number()?, next_number()?));
    }
    skip_padding(input, bytes_read).map(|()| extents)
}

/// Reads the extents of a GNU sparse file from its header and from the extension blocks that
/// follow.
fn read_gnu_sparse_map(header: &Header, input: &mut dyn BufRead) -> io::Result<Vec<(u64, u64)>> {
    let parse = |parts: &[GnuSparseHeader]| -> io::Result<Vec<(u64, u64)>> {
        let parts = parts.iter().filter(|part| !part.is_empty());
        parts.map(|part| Ok((part.offset()?, part.length()?))).collect()
    };
    let gnu = header.as_gnu().ok_or_else(damaged_archive_error)?;
    let mut extents = parse(&gnu.sparse)?;
    let mut has_more = gnu.is_extended();
    while has_more {
        let mut block = GnuExtSparseHeader::new();
        input.read_exact(block.as_mut_bytes())?;
        extents.extend(parse(block.sparse())?);
        has_more = block.is_extended();
    }
    Ok(extents)
}

fn parse_decimal(text: &[u8]) -> io::Result<u64> {
    str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or_else(damaged_archive_error)
}

fn format_pax_time(nanos: i128) -> String {
    let sign = if nanos < 0 { "-" } else { "" };
    format!("{sign}{}.{:09}", nanos.abs() / NANOS_PER_SECOND, nanos.abs() % NANOS_PER_SECOND)
}

fn parse_pax_time(text: &[u8]) -> Option<i128> {
    let text = str::from_utf8(text).ok()?;
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    format!("{seconds}{fraction:0<9.9}").parse().ok()
}

fn replace_bytes(mut text: &[u8], from: &[u8], to: &[u8]) -> Vec<u8> {
    let mut replaced = Vec::new();
    while !text.is_empty() {
        let (part, rest) = match text.strip_prefix(from) {
            Some(rest) => (to, rest),
            None => text.split_at(1),
        };
        replaced.extend_from_slice(part);
        text = rest;
    }
    replaced
}

//! Reads and verifies a backup. It holds one block and one row, and returns nothing whose checksum it has not verified.

use std::io::Read;

use bytes::{Buf as _, Bytes, BytesMut};
use magpie_history::{Entry, Order, entries};
use magpie_state::{DecodeError, Row, StateMachine, Version};
use serde::de::DeserializeOwned;

use crate::{Error, Group, Header, Manifest, Piece, Progress, Section, SectionSize, frame};

/// Reads a backup from its first byte to its last.
///
/// Call [`next_section`](Self::next_section), and for each section [`next_row`](Self::next_row) or [`load`](Self::load). Then call
/// [`next_piece`](Self::next_piece), and for each piece [`next_entries`](Self::next_entries). The backup is
/// known to be complete only when `next_piece` has returned `None`, or [`finish`](Self::finish) has succeeded. Every method fails as
/// [`Error`] describes, after which the reader must not be used.
pub struct Reader<R> {
    frames: Frames<R>,
    header: Header,
    /// The sections begun so far, with the rows read from them.
    sections: Vec<SectionSize>,
    /// The check of the current piece's entries; `None` before the first piece.
    order: Option<Order>,
    /// Decompressed bytes that have not been returned as rows yet.
    pending: BytesMut,
    /// The frame that ended the current section.
    next: Option<Frame>,
}

impl<R: Read> Reader<R> {
    /// Reads up to the header.
    pub fn open(input: R) -> Result<Self, Error> {
        Self::open_with_progress(input, |_| ())
    }

    /// Reads up to the header, and passes each progress note on the way to `report`.
    pub fn open_with_progress(input: R, mut report: impl FnMut(Progress)) -> Result<Self, Error> {
        let mut frames = Frames::open(input)?;
        let header: Header = loop {
            let next = frames.next()?;
            match next.kind {
                frame::PROGRESS => report(frames.json(&next)?),
                frame::HEADER => break frames.json(&next)?,
                _ => return Err(frames.damaged("the header is missing")),
            }
        };
        Ok(Self {
            frames,
            header,
            sections: Vec::new(),
            order: None,
            pending: BytesMut::new(),
            next: None,
        })
    }

    /// The header, which was verified when the reader was opened.
    pub const fn header(&self) -> &Header {
        &self.header
    }

    /// Fails if the rows may be of a later data format than this binary reads. A caller that interprets rows must check this first.
    pub fn check_data_format(&self) -> Result<(), Error> {
        if self.header.data_format <= Version::NEWEST {
            return Ok(());
        }
        Err(Error::Newer {
            what: "data format",
            found: self.header.data_format.0,
            newest: Version::NEWEST.0,
        })
    }

    /// The error for a row that the caller cannot decode.
    pub fn damaged(&self, error: &DecodeError) -> Error {
        self.frames.damaged(error.to_string())
    }

    /// The input.
    pub const fn input_mut(&mut self) -> &mut R {
        &mut self.frames.input
    }

    /// The number of bytes read so far.
    pub const fn offset(&self) -> u64 {
        self.frames.offset
    }

    /// Skips the rest of the current section and begins the next, in the order of [`Group::all`]. Returns `None` after the last one.
    pub fn next_section(&mut self) -> Result<Option<Section>, Error> {
        while self.next_row()?.is_some() {}
        let next = self.next.take().expect("a frame has ended the rows");
        let expected = self.header.groups().nth(self.sections.len());
        match (next.kind, expected) {
            (frame::SECTION, Some(group)) => {
                let section: Section = self.frames.json(&next)?;
                if section.group != group {
                    return Err(self.frames.damaged(format!("{group} is missing")));
                }
                self.frames.group = Some(group);
                self.sections.push(SectionSize::empty(section));
                Ok(Some(section))
            }
            (frame::PIECE | frame::MANIFEST, None) => {
                self.next = Some(next);
                Ok(None)
            }
            (_, Some(group)) => Err(self.frames.damaged(format!("{group} is missing"))),
            (_, None) => Err(self.frames.damaged("the manifest is missing")),
        }
    }

    /// Skips the remaining sections or the rest of the current piece, and begins the next piece. After the last one, it verifies the
    /// manifest and returns `None`.
    pub fn next_piece(&mut self) -> Result<Option<Piece>, Error> {
        while self.next_section()?.is_some() {}
        let next = self.next.take().expect("a frame follows the sections");
        if next.kind == frame::PIECE {
            let piece: Piece = self.frames.json(&next)?;
            if piece.partition.0 >= self.header.partitions
                || self.header.part.is_some_and(|it| it != piece.partition)
            {
                return Err(self.frames.damaged("it names an unknown partition"));
            }
            (self.frames.group, self.frames.is_history) =
                (Some(Group::Partition(piece.partition)), true);
            self.order = Some(Order::of(piece.span()));
            return Ok(Some(piece));
        }
        if self.frames.json::<Manifest>(&next)?.sections != self.sections {
            return Err(self.frames.damaged("the rows do not match the manifest"));
        }
        self.frames.expect_end()?;
        // Keep the manifest, so that further calls give the same result.
        self.next = Some(next);
        Ok(None)
    }

    /// Passes the next entries of the current piece to `visit`, and returns its result; `None` at the piece's end.
    ///
    /// # Panics
    /// If no piece has begun.
    pub fn next_entries<T>(
        &mut self,
        visit: impl FnOnce(&[Entry<'_>]) -> T,
    ) -> Result<Option<T>, Error> {
        let Some((_, block)) = self.next_row()? else {
            return Ok(None);
        };
        let order = self.order.as_mut().expect("a piece has begun");
        let entries = entries(&block).and_then(|entries| {
            entries.iter().try_for_each(|entry| order.check(entry))?;
            Ok(entries)
        });
        let entries = entries.map_err(|error| self.frames.damaged(error.to_string()))?;
        Ok(Some(visit(&entries)))
    }

    /// Returns the key and value of the current section's next row, or `None` at the section's end.
    pub fn next_row(&mut self) -> Result<Option<(Vec<u8>, Bytes)>, Error> {
        while self.next.is_none() {
            if let Some((key, value)) = take_row(&mut self.pending) {
                let section = self.sections.last_mut();
                let section =
                    section.ok_or_else(|| self.frames.damaged("rows outside a section"))?;
                if self.order.is_none() {
                    section.count(&key, &value);
                }
                return Ok(Some((key, value)));
            }
            let next = self.frames.next()?;
            if next.kind == frame::ROWS {
                let block = decompress(&next.payload, &mut self.pending);
                block.ok_or_else(|| self.frames.damaged("it cannot be decompressed"))?;
            } else if self.pending.is_empty() {
                self.next = Some(next);
            } else {
                return Err(self.frames.damaged("the last row is incomplete"));
            }
        }
        Ok(None)
    }

    /// Loads the remaining rows of the current section into a new state. Like a replica's, that state holds only the positions of message
    /// rows.
    pub fn load<M: StateMachine>(&mut self) -> Result<M, Error> {
        self.check_data_format()?;
        M::load_with(|state| {
            while let Some((key, value)) = self.next_row()? {
                let value = Some(value.to_vec().into());
                let loaded = state.load(Row { key, value });
                loaded.map_err(|error| self.damaged(&error))?;
            }
            Ok(())
        })
    }

    /// Verifies the rest of the backup, and returns its manifest.
    pub fn finish(&mut self) -> Result<Manifest, Error> {
        while self.next_piece()?.is_some() {
            while self.next_entries(|_| ())?.is_some() {}
        }
        Ok(Manifest {
            sections: self.sections.clone(),
        })
    }
}

/// Splits the input into verified frames, and tracks the place for error messages.
struct Frames<R> {
    input: R,
    offset: u64,
    /// Where the latest frame begins.
    frame_offset: u64,
    /// The CRC of the latest frame that is not a note.
    crc: u32,
    /// The group of the current section or piece.
    group: Option<Group>,
    is_history: bool,
    /// Whether the latest frame claims to be the manifest.
    is_manifest: bool,
}

struct Frame {
    kind: u8,
    payload: Vec<u8>,
}

impl<R: Read> Frames<R> {
    fn open(input: R) -> Result<Self, Error> {
        let mut frames = Self {
            input,
            offset: 0,
            frame_offset: 0,
            crc: 0,
            group: None,
            is_history: false,
            is_manifest: false,
        };
        // A file that ends within the magic bytes is reported as truncated below.
        if !frame::MAGIC.starts_with(&frames.read_up_to(frame::MAGIC.len())?) {
            return Err(Error::NotABackup);
        }
        match frames.read_u32()? {
            frame::VERSION => Ok(frames),
            0 => Err(frames.damaged("the version is 0")),
            found => Err(Error::Newer {
                what: "backup format",
                found,
                newest: frame::VERSION,
            }),
        }
    }

    fn next(&mut self) -> Result<Frame, Error> {
        self.frame_offset = self.offset;
        let kind = self.read(1)?[0];
        self.is_manifest = kind == frame::MANIFEST;
        let length = self.read_u32()? as usize;
        if length > frame::PAYLOAD_BYTES_MAX {
            return Err(self.damaged("its length is invalid"));
        }
        let payload = self.read(length)?;
        let crc = self.read_u32()?;
        let is_note = matches!(kind, frame::PROGRESS | frame::FAILURE);
        let previous = if is_note { 0 } else { self.crc };
        if crc != frame::checksum(previous, kind, &payload) {
            return Err(self.damaged("its checksum does not match"));
        }
        if kind == frame::FAILURE {
            return Err(Error::Failed(String::from_utf8_lossy(&payload).into()));
        }
        if !is_note {
            self.crc = crc;
        }
        Ok(Frame { kind, payload })
    }

    fn expect_end(&mut self) -> Result<(), Error> {
        match self.read_up_to(1)?.is_empty() {
            true => Ok(()),
            false => Err(self.damaged("more data follows the manifest")),
        }
    }

    fn json<T: DeserializeOwned>(&self, frame: &Frame) -> Result<T, Error> {
        serde_json::from_slice(&frame.payload).map_err(|error| self.damaged(error.to_string()))
    }

    fn read_u32(&mut self) -> Result<u32, Error> {
        Ok(self.read(4)?.as_slice().get_u32_le())
    }

    fn read(&mut self, length: usize) -> Result<Vec<u8>, Error> {
        let bytes = self.read_up_to(length)?;
        if bytes.len() < length {
            return Err(Error::Truncated {
                offset: self.offset,
                place: self.place(),
            });
        }
        Ok(bytes)
    }

    fn read_up_to(&mut self, length: usize) -> Result<Vec<u8>, Error> {
        let mut bytes = Vec::with_capacity(length);
        let result = self
            .input
            .by_ref()
            .take(length as u64)
            .read_to_end(&mut bytes);
        self.offset += bytes.len() as u64;
        let offset = self.offset;
        result.map_err(|error| Error::Io { offset, error })?;
        Ok(bytes)
    }

    fn damaged(&self, why: impl Into<String>) -> Error {
        Error::Damaged {
            offset: self.frame_offset,
            place: self.place(),
            why: why.into(),
        }
    }

    fn place(&self) -> String {
        match self.group {
            None => "in the header".to_owned(),
            Some(_) if self.is_manifest => "in the manifest".to_owned(),
            Some(group) if self.is_history => format!("in the history of {group}"),
            Some(group) => format!("in {group}"),
        }
    }
}

/// Appends a decompressed block to `rows`. Returns `None` if the block is invalid.
fn decompress(mut payload: &[u8], rows: &mut BytesMut) -> Option<()> {
    let length = payload.try_get_u32_le().ok()? as usize;
    if length > frame::PAYLOAD_BYTES_MAX {
        return None;
    }
    let start = rows.len();
    rows.resize(start + length, 0);
    let written = lz4_flex::block::decompress_into(payload, &mut rows[start..]).ok()?;
    (written == length).then_some(())
}

/// Removes one row from the front of `bytes`; returns `None` if it is incomplete.
fn take_row(bytes: &mut BytesMut) -> Option<(Vec<u8>, Bytes)> {
    let mut rest = &bytes[..];
    let key_bytes = rest.try_get_u32_le().ok()? as usize;
    let (key, mut rest) = rest.split_at_checked(key_bytes)?;
    let value_bytes = rest.try_get_u32_le().ok()? as usize;
    rest.get(..value_bytes)?;
    let key = key.to_vec();
    bytes.advance(key_bytes + 8);
    Some((key, bytes.split_to(value_bytes).freeze()))
}

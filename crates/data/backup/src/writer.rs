//! Writes a backup: the [`preamble`], any notes, and then the output of a [`Writer`].
//!
//! The parts are separate because a node sends the preamble and the notes to its client while it still writes the rest to a file.

use std::io::{self, Write};

use serde::Serialize;

use crate::{Header, Manifest, Piece, Progress, Section, SectionSize, frame};

/// The uncompressed size of a block.
const BLOCK_BYTES: usize = 256 << 10;

/// The first bytes of every backup.
pub fn preamble() -> Vec<u8> {
    [&frame::MAGIC[..], &frame::VERSION.to_le_bytes()].concat()
}

/// A note that reports progress, and keeps an idle connection open.
pub fn progress_note(progress: Progress) -> Vec<u8> {
    frame::encode(0, frame::PROGRESS, &json(&progress)).0
}

/// A note that ends a failed backup. Readers report `reason` as [`Error::Failed`](crate::Error::Failed).
pub fn failure_note(reason: &str) -> Vec<u8> {
    frame::encode(0, frame::FAILURE, reason.as_bytes()).0
}

/// Writes everything from the header to the manifest. It buffers one block. Every method fails if the output does.
pub struct Writer<W> {
    output: W,
    /// The CRC of the last frame.
    crc: u32,
    /// Encoded rows that do not fill a block yet.
    block: Vec<u8>,
    sections: Vec<SectionSize>,
}

impl<W: Write> Writer<W> {
    /// Writes the header.
    pub fn new(output: W, header: &Header) -> io::Result<Self> {
        let mut writer = Self {
            output,
            crc: 0,
            block: Vec::with_capacity(BLOCK_BYTES),
            sections: Vec::new(),
        };
        writer.frame(frame::HEADER, &json(header))?;
        Ok(writer)
    }

    /// Begins the next section. Sections must follow the order of [`Group::all`](crate::Group::all).
    pub fn section(&mut self, section: Section) -> io::Result<()> {
        self.end_block()?;
        self.sections.push(SectionSize::empty(section));
        self.frame(frame::SECTION, &json(&section))
    }

    /// Adds a row to the current section.
    ///
    /// # Panics
    /// If no section has begun.
    pub fn row(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        let section = self.sections.last_mut().expect("a section has begun");
        section.count(key, value);
        self.put_row(key, value)
    }

    /// Begins a piece of history, after all sections.
    pub fn piece(&mut self, piece: Piece) -> io::Result<()> {
        self.end_block()?;
        self.frame(frame::PIECE, &json(&piece))
    }

    /// Adds a block of entries to the current piece.
    pub fn entries(&mut self, block: &[u8]) -> io::Result<()> {
        self.put_row(&[], block)
    }

    /// Continues in another output, and returns the previous one.
    pub fn continue_in<V>(self, output: V) -> (W, Writer<V>) {
        let writer = Writer {
            output,
            crc: self.crc,
            block: self.block,
            sections: self.sections,
        };
        (self.output, writer)
    }

    /// Writes the manifest, and returns the output without flushing it.
    pub fn finish(mut self) -> io::Result<W> {
        self.end_block()?;
        let sections = std::mem::take(&mut self.sections);
        self.frame(frame::MANIFEST, &json(&Manifest { sections }))?;
        Ok(self.output)
    }

    /// The sections so far.
    pub fn sections(&self) -> impl Iterator<Item = Section> {
        self.sections.iter().map(|it| it.section)
    }

    /// The output, which has received all complete blocks.
    pub const fn output(&self) -> &W {
        &self.output
    }

    fn put_row(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        for part in [key, value] {
            self.put(&frame::length(part).to_le_bytes())?;
            self.put(part)?;
        }
        Ok(())
    }

    fn put(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while let Some((fits, rest)) = bytes.split_at_checked(BLOCK_BYTES - self.block.len()) {
            self.block.extend_from_slice(fits);
            self.end_block()?;
            bytes = rest;
        }
        self.block.extend_from_slice(bytes);
        Ok(())
    }

    fn end_block(&mut self) -> io::Result<()> {
        if self.block.is_empty() {
            return Ok(());
        }
        let payload = lz4_flex::block::compress_prepend_size(&self.block);
        self.block.clear();
        self.frame(frame::ROWS, &payload)
    }

    fn frame(&mut self, kind: u8, payload: &[u8]) -> io::Result<()> {
        let (frame, crc) = frame::encode(self.crc, kind, payload);
        self.crc = crc;
        self.output.write_all(&frame)
    }
}

fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("plain data always has a JSON form")
}

//! Encrypts backups in the [age](https://age-encryption.org) format, and decrypts them.

use std::fmt;
use std::io::{self, Cursor, Read, Write};
use std::str::FromStr;

use age::armor::ArmoredReader;
use age::stream::StreamWriter;
use age::{DecryptError, Decryptor, Encryptor, x25519};
use sha2::{Digest as _, Sha256};

use crate::Upload;

const AGE_MAGIC: &[u8] = b"age-encryption.org/";
const ARMOR_BEGIN: &[u8] = b"-----BEGIN AGE ENCRYPTED FILE-----";
/// Enough for either, after what an editor may put before the armor.
const START_BYTES: u64 = 128;
const SECRET_PREFIX: &str = "AGE-SECRET-KEY-";

/// A public key.
#[derive(Debug, Clone)]
pub struct Recipient(x25519::Recipient);

impl FromStr for Recipient {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.trim() {
            text if text.contains(SECRET_PREFIX) => {
                Err("this is a private key; `age-keygen -y FILE` prints its public key")
            }
            text => text.parse().map(Self).map_err(
                |_| "it is not a public key as `age-keygen` prints it: age1 and 58 more characters",
            ),
        }
    }
}

impl fmt::Display for Recipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Private keys. The default has none.
#[derive(Default)]
pub struct Identities(Vec<x25519::Identity>);

impl Identities {
    /// Adds the keys in the text of a file that `age-keygen` wrote.
    ///
    /// # Errors
    /// A line is no private key, or there is none. The message does not quote the file.
    pub fn add(&mut self, text: &str) -> Result<(), String> {
        const ADVICE: &str = "use the file that `age-keygen -o FILE` wrote, without a passphrase";
        let before = self.0.len();
        for (number, line) in (1..).zip(text.lines().map(str::trim)) {
            if !line.is_empty() && !line.starts_with('#') {
                let key = line.parse().map_err(|_| format!("line {number} is not a private key that begins with {SECRET_PREFIX}1; {ADVICE}"))?;
                self.0.push(key);
            }
        }
        match self.0.len() > before {
            true => Ok(()),
            false => Err(format!("it has no private key; {ADVICE}")),
        }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Decrypts the input if it is encrypted, with or without ASCII armor.
    ///
    /// # Errors
    /// It cannot be read, its header is damaged, or none of the keys fits.
    pub fn decrypt(&self, mut input: Box<dyn Read + Send>) -> io::Result<Box<dyn Read + Send>> {
        let mut start = Vec::new();
        input.by_ref().take(START_BYTES).read_to_end(&mut start)?;
        let text = start
            .strip_prefix(b"\xef\xbb\xbf")
            .unwrap_or(&start)
            .trim_ascii_start();
        if !start.starts_with(AGE_MAGIC) && !text.starts_with(ARMOR_BEGIN) {
            return Ok(Box::new(Cursor::new(start).chain(input)));
        }
        let denied = |text| io::Error::new(io::ErrorKind::PermissionDenied, text);
        let input = ArmoredReader::new(Cursor::new(text.to_vec()).chain(input));
        let decrypted = match Decryptor::new_buffered(input) {
            Ok(it) if it.is_scrypt() => {
                return Err(denied(
                    "it is encrypted with a passphrase; decrypt it with `age --decrypt` first",
                ));
            }
            other => other.and_then(|it| it.decrypt(self.0.iter().map(|it| it as _))),
        };
        match decrypted {
            Ok(reader) => Ok(Box::new(reader)),
            Err(DecryptError::NoMatchingKeys) if self.0.is_empty() => Err(denied(
                "it is encrypted; name the file of the private key with --identity",
            )),
            Err(DecryptError::NoMatchingKeys) => Err(denied(
                "it is encrypted to other keys than those of --identity",
            )),
            Err(DecryptError::Io(error)) => Err(error),
            Err(_) => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "its encryption header is damaged; use another backup",
            )),
        }
    }
}

/// Writes a backup to its destination, encrypted if there are recipients.
pub struct Output(Cipher);

enum Cipher {
    Plain(Box<Measured>),
    Age(Box<StreamWriter<Measured>>),
}

/// Passes on the bytes as they are stored.
struct Measured {
    upload: Box<dyn Upload>,
    bytes: u64,
    hash: Sha256,
}

impl Output {
    /// Begins the file.
    ///
    /// # Errors
    /// The destination cannot be written.
    pub fn new(upload: Box<dyn Upload>, recipients: &[Recipient]) -> io::Result<Self> {
        let measured = Measured {
            upload,
            bytes: 0,
            hash: Sha256::new(),
        };
        if recipients.is_empty() {
            return Ok(Self(Cipher::Plain(Box::new(measured))));
        }
        let recipients = recipients.iter().map(|it| &it.0 as &dyn age::Recipient);
        let encryptor = Encryptor::with_recipients(recipients).map_err(io::Error::other)?;
        Ok(Self(Cipher::Age(Box::new(
            encryptor.wrap_output(measured)?,
        ))))
    }

    /// Appends to the file.
    ///
    /// # Errors
    /// The destination cannot be written.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        match &mut self.0 {
            Cipher::Plain(output) => output.write_all(bytes),
            Cipher::Age(output) => output.write_all(bytes),
        }
    }

    /// Completes the file. Returns its size and its SHA-256, as it is stored.
    ///
    /// # Errors
    /// The destination cannot be written.
    pub fn commit(self) -> io::Result<(u64, String)> {
        let Measured {
            upload,
            bytes,
            hash,
        } = match self.0 {
            Cipher::Plain(output) => *output,
            Cipher::Age(output) => output.finish()?,
        };
        upload.commit()?;
        Ok((bytes, format!("{:x}", hash.finalize())))
    }
}

impl Write for Measured {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.upload.write(bytes)?;
        self.bytes += count as u64;
        self.hash.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.upload.flush()
    }
}

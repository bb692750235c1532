//! A directory, or a prefix in a bucket.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use crate::NewFile;
use crate::bucket::Bucket;

/// A place for backups.
pub struct Location(Place);

enum Place {
    Directory(PathBuf),
    Bucket(Box<Bucket>),
}

/// A file that is being written. Dropping it leaves nothing that looks like a backup.
pub trait Upload: Write {
    /// Makes the file durable, and gives it its name.
    ///
    /// # Errors
    /// The disk or the server fails.
    fn commit(self: Box<Self>) -> io::Result<()>;
}

impl Location {
    /// Whether an argument is meant as `s3://BUCKET/PREFIX`.
    pub fn is_url(path: &Path) -> bool {
        path.as_os_str()
            .as_encoded_bytes()
            .get(..5)
            .is_some_and(|it| it.eq_ignore_ascii_case(b"s3://"))
    }

    /// A directory, or a [URL](Self::is_url) with the credentials in the `AWS_*` variables. Nothing is accessed yet.
    ///
    /// # Errors
    /// The URL or a variable is invalid.
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(Self(match Self::is_url(path) {
            true => Place::Bucket(Box::new(Bucket::open(&path.to_string_lossy())?)),
            false => Place::Directory(path.to_owned()),
        }))
    }

    /// The path or URL of a file.
    pub fn path(&self, name: &str) -> PathBuf {
        match &self.0 {
            Place::Directory(directory) => directory.join(name),
            Place::Bucket(bucket) => bucket.url(name).into(),
        }
    }

    /// The size of each file whose name begins like that of a backup.
    pub(crate) fn list(&self) -> io::Result<BTreeMap<String, u64>> {
        let is_wanted = |name: &str| name.starts_with("magpie-");
        match &self.0 {
            Place::Directory(directory) => {
                let mut files = BTreeMap::new();
                for entry in fs::read_dir(Path::new(".").join(directory))? {
                    let Some(name) = entry?
                        .file_name()
                        .into_string()
                        .ok()
                        .filter(|it| is_wanted(it))
                    else {
                        continue;
                    };
                    match fs::metadata(directory.join(&name)) {
                        Ok(metadata) => drop(files.insert(name, metadata.len())),
                        // Another job has removed it meanwhile.
                        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                        Err(error) => return Err(io::Error::other(format!("{name}: {error}"))),
                    }
                }
                Ok(files)
            }
            Place::Bucket(bucket) => Ok(bucket
                .list()?
                .into_iter()
                .filter(|it| is_wanted(&it.0))
                .collect()),
        }
    }

    /// Opens a file, and returns it with its size.
    ///
    /// # Errors
    /// It is missing or cannot be read.
    pub fn read(&self, name: &str) -> io::Result<(Box<dyn Read + Send>, u64)> {
        match &self.0 {
            Place::Directory(directory) => {
                let file = File::open(directory.join(name))?;
                let bytes = file.metadata()?.len();
                Ok((Box::new(BufReader::new(file)), bytes))
            }
            Place::Bucket(bucket) => bucket.read(name),
        }
    }

    pub(crate) fn read_range(&self, name: &str, range: Range<u64>) -> io::Result<Vec<u8>> {
        match &self.0 {
            Place::Directory(directory) => {
                let mut bytes = vec![0; (range.end - range.start) as usize];
                File::open(directory.join(name))?.read_exact_at(&mut bytes, range.start)?;
                Ok(bytes)
            }
            Place::Bucket(bucket) => bucket.read_range(name, range),
        }
    }

    /// Begins a file of about `bytes` bytes at most. If another job takes the name meanwhile, the commit fails with
    /// [`io::ErrorKind::AlreadyExists`].
    ///
    /// # Errors
    /// The place cannot be written.
    pub fn create(&self, name: &str, bytes: u64) -> io::Result<Box<dyn Upload>> {
        Ok(match &self.0 {
            Place::Directory(directory) => {
                Box::new(NewFile::create(&directory.join(name))?.replacing_nothing())
            }
            Place::Bucket(bucket) => Box::new(bucket.create(name, bytes)?),
        })
    }

    /// Whether the place is known to keep this file after its removal, as a bucket with versioning does.
    pub fn keeps_versions(&self, name: &str) -> bool {
        matches!(&self.0, Place::Bucket(bucket) if bucket.has_version(name))
    }

    /// Removes a file.
    ///
    /// # Errors
    /// It is missing, or the place cannot be written.
    pub fn remove(&self, name: &str) -> io::Result<()> {
        match &self.0 {
            Place::Directory(directory) => fs::remove_file(directory.join(name)),
            Place::Bucket(bucket) => bucket.remove(name),
        }
    }
}

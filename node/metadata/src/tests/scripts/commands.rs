//! Parses the commands of a golden script, and resolves their paths to inodes.

use std::str::FromStr;

use bytes::Bytes;
use quorumfs_proto::command::*;
use quorumfs_proto::*;

use super::second;
use crate::View;
use crate::tables::{DirentKey, Dirents};
use crate::tests::support::chunk;

/// Reads one command: operations with `;` between them.
pub(super) fn parse(text: &str, view: &View, session: SessionId, now_s: i64) -> Result<Command, String> {
    let mut reader = Reader {
        view,
        session,
        now_s,
        words: Vec::new(),
        chunks: Vec::new(),
    };
    let operations = text.split(';').map(|operation| reader.read(operation));
    let operations = operations.collect::<Result<_, _>>()?;
    Ok(Command {
        chunks: reader.chunks,
        operations,
    })
}

struct Reader<'a> {
    view: &'a View,
    session: SessionId,
    now_s: i64,
    /// What is left of the operation that is being read.
    words: Vec<&'a str>,
    chunks: Vec<NewChunk>,
}

impl<'a> Reader<'a> {
    fn read(&mut self, text: &'a str) -> Result<Operation, String> {
        self.words = text.split_whitespace().collect();
        let operation = self.operation()?;
        match self.words.first() {
            Some(word) => Err(format!("`{word}` means nothing here")),
            None => Ok(operation),
        }
    }

    fn operation(&mut self) -> Result<Operation, String> {
        Ok(match self.word()? {
            "create" => self.create(NewKind::File, 0o644)?,
            "mkdir" => self.create(NewKind::Directory, 0o755)?,
            "mkfifo" => self.create(NewKind::Fifo, 0o644)?,
            "mknod" => {
                let device = self.number("device")?.unwrap_or(0);
                self.create(NewKind::BlockDevice(device), 0o644)?
            }
            "symlink" => {
                let target = SymlinkTarget::new(self.bytes()?).map_err(text)?;
                self.create(NewKind::Symlink(target), 0o644)?
            }
            "tmpfile" => Operation::CreateUnlinked {
                inode: self.new_inode(NewKind::File, 0o644)?,
            },
            "link" => {
                let (inode, (parent, name)) = (self.inode()?, self.place()?);
                Operation::Link {
                    inode,
                    parent,
                    name,
                    existing: self.choice(IfExists::Refuse, &[("replace", IfExists::Open)]),
                }
            }
            "unlink" => {
                let ((parent, name), held) = (self.place()?, OpenBySender::No);
                Operation::Unlink { parent, name, held }
            }
            "rmdir" => {
                let (parent, name) = self.place()?;
                Operation::RemoveDirectory { parent, name }
            }
            "remove" => {
                let (parent, name) = self.place()?;
                Operation::Remove { parent, name }
            }
            "rename" => self.rename()?,
            "setattr" => Operation::SetAttributes {
                inode: self.inode()?,
                changes: self.changes()?,
            },
            "write" => Operation::Write {
                inode: self.inode()?,
                extents: self.extents()?,
                mtime: Some(self.time("mtime")?.unwrap_or(second(self.now_s))),
                privileges: self.privileges().unwrap_or(Privileges::Keep),
            },
            "append" => Operation::Append {
                inode: self.inode()?,
                extents: self.extents()?,
                privileges: self.privileges().unwrap_or(Privileges::Keep),
            },
            "setxattr" => Operation::SetXattr {
                inode: self.inode()?,
                name: XattrName::new(self.bytes()?).map_err(text)?,
                value: self.bytes()?,
                mode: self.choice(
                    XattrMode::Set,
                    &[("create", XattrMode::Create), ("replace", XattrMode::Replace)],
                ),
            },
            "removexattr" => Operation::RemoveXattr {
                inode: self.inode()?,
                name: XattrName::new(self.bytes()?).map_err(text)?,
            },
            "held-back" => Operation::Deferred {
                at: self.time("at")?.unwrap_or(second(self.now_s)),
                inode: self.inode()?.number().ok_or("the inode must exist")?,
                other: self.inode_number("other")?,
            },
            "held-back-write" => Operation::DeferredWriteV1 {
                content_version: self.number("version")?.ok_or("`version=` is missing")?,
                inode: self.inode()?.number().ok_or("the inode must exist")?,
            },
            "reserve" => Operation::ReserveInodes {
                count: self.number("count")?.unwrap_or(1),
            },
            "require" => {
                let (parent, name) = self.place()?;
                let content_version = self.number("version")?;
                let seen = self.inode_number("is")?.map(|inode| SeenInode {
                    inode,
                    content_version,
                });
                Operation::Require(Condition::Entry { parent, name, seen })
            }
            other => return Err(format!("`{other}` is no operation")),
        })
    }

    fn create(&mut self, kind: NewKind, mode: u16) -> Result<Operation, String> {
        let (parent, name) = self.place()?;
        Ok(Operation::Create {
            parent,
            name,
            inode: self.new_inode(kind, mode)?,
            existing: self.choice(IfExists::Refuse, &[("or-open", IfExists::Open)]),
        })
    }

    fn new_inode(&mut self, kind: NewKind, mode: u16) -> Result<NewInode, String> {
        Ok(NewInode {
            kind,
            mode: self.mode()?.unwrap_or(mode),
            uid: self.number("uid")?.unwrap_or(0),
            gid: self.number("gid")?.unwrap_or(0),
        })
    }

    fn rename(&mut self) -> Result<Operation, String> {
        let ((from_parent, from_name), (to_parent, to_name)) = (self.place()?, self.place()?);
        let modes = [
            ("noreplace", RenameMode::NoReplace),
            ("exchange", RenameMode::Exchange),
            ("whiteout", RenameMode::Whiteout),
        ];
        Ok(Operation::Rename {
            from_parent,
            from_name,
            to_parent,
            to_name,
            mode: self.choice(RenameMode::Replace, &modes),
            held: OpenBySender::No,
        })
    }

    fn changes(&mut self) -> Result<AttributeChanges, String> {
        let now = self.choice(None, &[("touch", Some(SetTime::Now))]);
        Ok(AttributeChanges {
            mode: self.mode()?,
            uid: self.number("uid")?,
            gid: self.number("gid")?,
            size: self.number("size")?,
            atime: self.time("atime")?.map(SetTime::At).or(now),
            mtime: self.time("mtime")?.map(SetTime::At).or(now),
            privileges: self.privileges(),
        })
    }

    /// Returns an extent that covers an entire new chunk. The chunk's counter encodes the time of its
    /// command, in seconds.
    fn extents(&mut self) -> Result<Vec<Extent>, String> {
        let length = self.number("bytes")?.ok_or("`bytes=` is missing")?;
        let counter = self.now_s as u64 * 10 + self.chunks.len() as u64;
        let chunk = chunk(self.session.0, counter, length);
        let extent = Extent {
            file_offset: self.number("offset")?.unwrap_or(0),
            length,
            chunk: chunk.id,
            chunk_offset: 0,
        };
        self.chunks.push(chunk);
        Ok(vec![extent])
    }

    fn privileges(&mut self) -> Option<Privileges> {
        self.choice(None, &[("unprivileged", Some(Privileges::Drop))])
    }

    /// Takes a path whose last name need not exist.
    fn place(&mut self) -> Result<(Target, Name), String> {
        let path = self.word()?;
        let (directory, name) = path
            .rsplit_once('/')
            .ok_or(format!("`{path}` is not like `/a`, `#7/a` or `@0/a`"))?;
        Ok((self.find(directory)?, name_of(name)?))
    }

    fn inode(&mut self) -> Result<Target, String> {
        let path = self.word()?;
        self.find(path)
    }

    /// Follows a path in the state before the command.
    fn find(&self, path: &str) -> Result<Target, String> {
        let mut names = path.split('/');
        let start = names.next().unwrap_or_default();
        let mut found = match start.split_at_checked(1) {
            None => Target::Inode(InodeNumber::ROOT),
            Some(("#", number)) => Target::Inode(InodeNumber(number.parse().map_err(text)?)),
            Some(("@", index)) => Target::Created(index.parse().map_err(text)?),
            Some(_) => return Err(format!("`{path}` does not begin with `/`, `#` or `@`")),
        };
        for name in names.filter(|name| !name.is_empty()) {
            let directory = found.number().ok_or("a new directory has no names yet")?;
            let key = DirentKey::new(directory, &name_of(name)?);
            let entry = self.view.get::<Dirents>(&key).unwrap();
            found = Target::Inode(
                entry
                    .ok_or(format!(
                        "`{name}` does not exist before the command; what the command makes is `@0`, `@1`, …"
                    ))?
                    .inode,
            );
        }
        Ok(found)
    }

    fn word(&mut self) -> Result<&'a str, String> {
        self.take(|word| !word.contains('='))
            .ok_or("an argument is missing".into())
    }

    fn bytes(&mut self) -> Result<Bytes, String> {
        self.word().map(|word| Bytes::copy_from_slice(word.as_bytes()))
    }

    fn choice<T: Copy>(&mut self, otherwise: T, choices: &[(&str, T)]) -> T {
        let mut given = choices
            .iter()
            .filter(|(name, _)| self.take(|word| word == *name).is_some());
        given.next().map_or(otherwise, |(_, value)| *value)
    }

    fn mode(&mut self) -> Result<Option<u16>, String> {
        let digits = self.value("mode");
        digits
            .map(|digits| u16::from_str_radix(digits, 8).map_err(|_| format!("`mode={digits}` is not octal")))
            .transpose()
    }

    fn time(&mut self, key: &str) -> Result<Option<Timestamp>, String> {
        Ok(self.number_after(key, "t")?.map(second))
    }

    fn inode_number(&mut self, key: &str) -> Result<Option<InodeNumber>, String> {
        Ok(self.number_after(key, "#")?.map(InodeNumber))
    }

    fn number<T: FromStr>(&mut self, key: &str) -> Result<Option<T>, String> {
        self.number_after(key, "")
    }

    fn number_after<T: FromStr>(&mut self, key: &str, sign: &str) -> Result<Option<T>, String> {
        let parse = |value: &str| {
            let number = value.strip_prefix(sign).and_then(|digits| digits.parse().ok());
            number.ok_or(format!("`{key}={value}` is not like `{key}={sign}7`"))
        };
        self.value(key).map(parse).transpose()
    }

    fn value(&mut self, key: &str) -> Option<&'a str> {
        let start = format!("{key}=");
        self.take(|word| word.starts_with(&start))?.strip_prefix(&start)
    }

    fn take(&mut self, is_meant: impl Fn(&str) -> bool) -> Option<&'a str> {
        let at = self.words.iter().position(|word| is_meant(word))?;
        Some(self.words.remove(at))
    }
}

fn name_of(word: &str) -> Result<Name, String> {
    Name::new(Bytes::copy_from_slice(word.as_bytes()))
        .map_err(|error| format!("`{word}` is no name: {error}"))
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

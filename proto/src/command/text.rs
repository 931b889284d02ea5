//! Formats a command for log messages. The text shows operations, names and inodes, but never file data,
//! attribute values or tokens.

use std::fmt;

use super::{Command, Operation, Target};

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_told = |operation: &&Operation| operation.signature().deferred.is_none();
        for (at, operation) in self.operations.iter().filter(is_told).enumerate() {
            let all = format!("{operation:?}");
            let verb = all.split(|letter: char| !letter.is_alphabetic()).next();
            write!(
                f,
                "{}{}",
                if at == 0 { "" } else { "; " },
                verb.unwrap_or_default()
            )?;
            let mut names = operation.signature().names();
            for target in operation.signature().inodes() {
                match target {
                    Target::Inode(inode) => write!(f, " #{inode}")?,
                    Target::Created(_) => f.write_str(" new")?,
                }
                if let Some((_, name, _)) = names.next() {
                    write!(f, "/{}", name.as_bytes().escape_ascii())?;
                }
            }
            for extent in operation.extents().chunk_by(|one, next| one.chunk == next.chunk) {
                write!(f, " chunk={}", extent[0].chunk)?;
            }
        }
        Ok(())
    }
}

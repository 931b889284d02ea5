//! Where a file has content: SEEK_DATA and SEEK_HOLE of lseek(2), with which programs copy sparse files quickly.

use quorumfs_proto::limits::{EXTENTS_REPLY_MAX, FILE_BYTES_MAX};
use quorumfs_proto::query::ExtentsPage;
use quorumfs_proto::{FsError, Query};

use super::{Cluster, Filesystem, Handle};
use crate::handles::Scope;

/// What is looked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sought {
    /// Written bytes.
    Data,
    /// Bytes that were never written; there is a hole at the end of every file.
    Hole,
}

/// What a part of the extents shows.
#[derive(Debug, PartialEq, Eq)]
enum Found {
    At(u64),
    /// Nothing up to this offset.
    Beyond(u64),
}

impl<C: Cluster> Filesystem<C> {
    /// Returns the first offset from `from` on at which the file has what is sought.
    ///
    /// # Errors
    /// [`FsError::BeyondEnd`] if there is none, or `from` is not in the file.
    pub async fn seek(&self, handle: Handle, from: u64, sought: Sought) -> Result<u64, FsError> {
        let node = &self.file_of_request(handle)?.node;
        // A failure is recorded for the handles.
        let _recorded = self.commit(node, Scope::Everything).await;
        let mut at = from;
        loop {
            let query = Query::extents(node.inode, at, FILE_BYTES_MAX, EXTENTS_REPLY_MAX);
            let page = self.ask(query).await?;
            let size = page.attributes.size;
            if from >= size {
                return Err(FsError::BeyondEnd);
            }
            match (find(&page, at, sought), sought) {
                (Found::At(found), _) if found < size => return Ok(found),
                (Found::Beyond(next), _) if next < size => at = next,
                (_, Sought::Hole) => return Ok(size),
                (_, Sought::Data) => return Err(FsError::BeyondEnd),
            }
        }
    }
}

fn find(page: &ExtentsPage, from: u64, sought: Sought) -> Found {
    let mut extents = page.extents.iter().filter(|extent| extent.file_end() > from);
    if sought == Sought::Data {
        let first = extents.next();
        return first.map_or(Found::Beyond(page.known_to), |first| {
            Found::At(first.file_offset.max(from))
        });
    }
    let mut end = from;
    for extent in extents {
        if extent.file_offset > end {
            return Found::At(end);
        }
        end = extent.file_end();
    }
    match end < page.known_to {
        true => Found::At(end),
        false => Found::Beyond(end),
    }
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::command::Privileges;

    use super::*;
    use crate::tests::support::{create, mount, write};
    use quorumfs_memory::MemoryCluster;

    #[tokio::test]
    async fn data_and_holes_are_found() {
        let cluster = MemoryCluster::new();
        let fs = mount(&cluster, 1);
        let (_, handle) = create(&fs, "sparse").await;
        for offset in [0, 8 << 20, (8 << 20) + 4096, 1 << 40] {
            write(&fs, handle, offset, &[1; 4096]).await;
        }
        let data = |from| fs.seek(handle, from, Sought::Data);
        let hole = |from| fs.seek(handle, from, Sought::Hole);
        let end = (1 << 40) + 4096;
        assert_eq!((data(0).await, hole(0).await), (Ok(0), Ok(4096)));
        assert_eq!((data(5000).await, hole(5000).await), (Ok(8 << 20), Ok(5000)));
        assert_eq!(
            hole(8 << 20).await,
            Ok((8 << 20) + 8192),
            "two extents without a gap"
        );
        assert_eq!((data(9 << 20).await, hole(end - 1).await), (Ok(1 << 40), Ok(end)));
        assert_eq!(
            (data(end).await, hole(end).await),
            (Err(FsError::BeyondEnd), Err(FsError::BeyondEnd))
        );
        let changes = quorumfs_proto::command::AttributeChanges {
            size: Some(end + 10),
            privileges: Some(Privileges::Keep),
            ..Default::default()
        };
        let inode = fs.open.get(handle).unwrap().node.inode;
        fs.set_attributes(inode, Some(handle), changes).await.unwrap();
        assert_eq!(
            (data(end).await, hole(end).await),
            (Err(FsError::BeyondEnd), Ok(end))
        );
    }
}

//! Finds data and holes in a file's extents, for SEEK_DATA and SEEK_HOLE of lseek(2).

use quorumfs_proto::query::ExtentsPage;

/// The target of a seek.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sought {
    /// Written bytes.
    Data,
    /// Bytes that no extent covers. There is also an implicit hole at the end of every file.
    Hole,
}

/// Returns the first offset at or after `from` that may be what is `sought`. It is certain if it is below
/// `page.known_to`.
pub(crate) fn find(page: &ExtentsPage, from: u64, sought: Sought) -> u64 {
    let mut extents = page.extents.iter().filter(|extent| extent.file_end() > from);
    if sought == Sought::Data {
        return extents
            .next()
            .map_or(page.known_to, |first| first.file_offset.max(from));
    }
    let mut end = from;
    for extent in extents {
        if extent.file_offset > end {
            break;
        }
        end = extent.file_end();
    }
    end
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::command::Privileges;

    use super::*;
    use crate::tests::support::{create, mount, write};
    use quorumfs_memory::MemoryCluster;
    use quorumfs_proto::FsError;

    #[tokio::test]
    async fn data_and_holes_are_found() {
        let cluster = MemoryCluster::new();
        let fs = mount(&cluster, 1);
        let (inode, handle) = create(&fs, "sparse").await;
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

        fs.set_attributes(inode, Some(handle), changes).await.unwrap();
        assert_eq!(
            (data(end).await, hole(end).await),
            (Err(FsError::BeyondEnd), Ok(end))
        );
    }
}

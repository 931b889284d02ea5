//! The reporting of failed commits to handles, and the removal of files from the table.

use super::*;

fn files_with_a_failure(inode: InodeNumber) -> OpenFiles<()> {
    let files = OpenFiles::default();
    let node = files.acquire(inode);
    node.state.lock().failures.record(FsError::NoSpace);
    files.release(&node);
    assert!(files.is_empty());
    files
}

fn open(files: &OpenFiles<()>, inode: InodeNumber) -> Arc<OpenFile<()>> {
    let handle = files.add(files.acquire(inode), OpenFlags::from(libc::O_RDWR), None);
    files.get(handle).unwrap()
}

#[test]
fn an_unreported_failure_is_reported_to_the_next_handles() {
    let files = files_with_a_failure(InodeNumber(7));
    let (first, second) = (open(&files, InodeNumber(7)), open(&files, InodeNumber(7)));
    assert_eq!(first.take_failure(), Err(FsError::NoSpace));
    assert_eq!(first.take_failure(), Ok(()));
    assert_eq!(
        second.take_failure(),
        Err(FsError::NoSpace),
        "it was open before the failure was reported"
    );
    assert_eq!(open(&files, InodeNumber(7)).take_failure(), Ok(()));
    assert_eq!(
        open(&files, InodeNumber(8)).take_failure(),
        Ok(()),
        "another file"
    );
}

#[test]
fn unreported_failures_are_bounded() {
    let files = files_with_a_failure(InodeNumber(1));
    for inode in 2..=UNREPORTED_FILES_MAX as u64 + 1 {
        let node = files.acquire(InodeNumber(inode));
        node.state.lock().failures.record(FsError::Io);
        files.release(&node);
    }
    assert_eq!(files.tables.lock().unreported.len(), UNREPORTED_FILES_MAX);
    assert_eq!(
        open(&files, InodeNumber(1)).take_failure(),
        Ok(()),
        "the oldest is dropped"
    );
    assert_eq!(open(&files, InodeNumber(2)).take_failure(), Err(FsError::Io));
}

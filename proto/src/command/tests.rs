//! Tests of command validation.

use super::*;
use crate::chunk::Sha256;
use crate::ids::ChunkId;

fn chunk(counter: u64, body: ChunkBody, length: u32) -> NewChunk {
    NewChunk {
        id: ChunkId {
            session: SessionId(u64::MAX),
            counter,
        },
        length,
        sha256: Sha256([u8::MAX; 32]),
        body,
    }
}

fn extent(chunk: &NewChunk, at: u64, length: u32) -> Extent {
    Extent {
        file_offset: limits::FILE_BYTES_MAX - at - u64::from(length),
        length,
        chunk: chunk.id,
        chunk_offset: 0,
    }
}

fn write(extents: Vec<Extent>) -> Operation {
    Operation::Write {
        inode: Target::Inode(InodeNumber(u64::MAX)),
        extents,
        mtime: Some(Timestamp::default()),
        privileges: Privileges::Drop,
    }
}

fn set_xattr(bytes: usize) -> Operation {
    Operation::SetXattr {
        inode: Target::Inode(InodeNumber(1)),
        name: XattrName::new(Bytes::from(vec![b'x'; limits::XATTR_NAME_BYTES_MAX])).unwrap(),
        value: Bytes::from(vec![7; bytes]),
        mode: XattrMode::Set,
    }
}

#[test]
fn largest_command_leaves_headroom() {
    // The largest flush of a mount in one command, with its accompanying operation.
    let inline = ChunkBody::Inline(vec![7; limits::INLINE_BYTES_MAX as usize].into());
    let whole = limits::COMMAND_INLINE_BYTES_MAX as u64 / u64::from(limits::INLINE_BYTES_MAX);
    let mut chunks: Vec<NewChunk> = (0..whole)
        .map(|counter| chunk(u64::MAX - counter, inline.clone(), limits::INLINE_BYTES_MAX))
        .collect();
    for counter in whole..limits::COMMAND_CHUNKS_MAX as u64 {
        chunks.push(chunk(
            u64::MAX - counter,
            ChunkBody::Stored,
            limits::CHUNK_BYTES_MAX,
        ));
    }
    let extents = (0..limits::COMMAND_EXTENTS_MAX).map(|n| {
        let chunk = &chunks[n % chunks.len()];
        extent(chunk, n as u64, limits::INLINE_BYTES_MAX)
    });
    let largest = Command {
        operations: vec![write(extents.collect()), set_xattr(limits::XATTR_VALUE_BYTES_MAX)],
        chunks,
    };
    assert_eq!(largest.validate(SessionId(u64::MAX)), Ok(()));
    assert_eq!(largest.validate_bytes(), Ok(()));
    let bytes = codec::encoded_bytes(&largest);
    assert!(bytes <= limits::COMMAND_BYTES_MAX / 2, "{bytes} bytes");
}

#[test]
fn oversized_input_is_rejected() {
    let many = Command {
        chunks: Vec::new(),
        operations: (0..20)
            .map(|_| set_xattr(limits::XATTR_VALUE_BYTES_MAX))
            .collect(),
    };
    assert_eq!(many.validate(SessionId(1)), Ok(()), "each is in bounds");
    assert_eq!(many.validate_bytes(), Err(FsError::TooBig));

    let length = limits::COMMAND_INLINE_BYTES_MAX as u32 / 2 + 1;
    let halves = [1, 2].map(|counter| {
        chunk(
            counter,
            ChunkBody::Inline(vec![7; length as usize].into()),
            length,
        )
    });
    let extents = halves.iter().map(|chunk| extent(chunk, 0, length)).collect();
    let mut inline = Command {
        chunks: halves.to_vec(),
        operations: vec![write(extents)],
    };
    assert_eq!(inline.validate_bytes(), Err(FsError::TooBig));
    inline.chunks.pop();
    assert_eq!(inline.validate_bytes(), Ok(()));
}

//! Tests of hole punching, range copies and ACLs.

use bytes::Bytes;
use proptest::prelude::*;
use quorumfs_proto::command::*;
use quorumfs_proto::*;

use super::support::*;
use crate::LogBody;

const ROOT: InodeNumber = InodeNumber::ROOT;
/// The size of the range in which the random operations take place.
const BYTES: usize = 120;

/// A byte of a file: the chunk and the place in it, or `None` in a hole.
type Byte = Option<(u64, u32)>;

fn bytes_of(node: &Node, inode: InodeNumber) -> Vec<Byte> {
    let page = node.view().extents(inode, 0, u64::MAX, u32::MAX).unwrap();
    assert_eq!(page.known_to, u64::MAX);
    let mut bytes = vec![None; page.attributes.size as usize];
    for extent in page.extents {
        for at in 0..extent.length {
            bytes[extent.file_offset as usize + at as usize] =
                Some((extent.chunk.counter, extent.chunk_offset + at));
        }
    }
    bytes
}

fn range(offset: usize, length: usize) -> FileRange {
    FileRange {
        offset: offset as u64,
        length: length as u64,
    }
}

/// Repeats an operation on ranges until all of it is processed; returns the number of bytes processed.
fn process(node: &mut Node, length: usize, operation: impl Fn(usize) -> Operation) -> usize {
    let mut done = 0;
    while done < length {
        let outcome = node.operate(operation(done)).unwrap();
        let [OperationResult::Processed { bytes }] = outcome.results[..] else {
            panic!("{outcome:?}");
        };
        if bytes == 0 {
            break;
        }
        done += bytes as usize;
    }
    done
}

#[derive(Clone, Debug)]
enum Step {
    Write(usize, usize),
    Allocate(usize, usize, bool, bool),
    Copy(usize, usize, usize),
    Truncate(usize),
}

fn steps() -> impl Strategy<Value = Vec<(bool, Step)>> {
    let part = || (0..BYTES - 30, 1..30usize);
    let step = prop_oneof![
        part().prop_map(|(at, length)| Step::Write(at, length)),
        (part(), any::<bool>(), any::<bool>())
            .prop_map(|((at, length), clears, extends)| Step::Allocate(at, length, clears, extends)),
        (part(), 0..BYTES).prop_map(|((at, length), to)| Step::Copy(at, length, to)),
        (0..BYTES).prop_map(Step::Truncate),
    ];
    prop::collection::vec((any::<bool>(), step), 1..25)
}

/// Extends `bytes` with a hole if it is shorter than the given length.
fn grow(bytes: &mut Vec<Byte>, length: usize) {
    if bytes.len() < length {
        bytes.resize(length, None);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]
    #[test]
    fn ranges_act_like_bytes(steps in steps()) {
        let mut node = Node::at_newest_level(1);
        let files = ["a", "b"].map(|name| node.entry(create(ROOT, name, NewKind::File)));
        let mut expected: [Vec<Byte>; 2] = Default::default();
        for (number, (is_second, step)) in steps.into_iter().enumerate() {
            let file = usize::from(is_second);
            let other = usize::from(!is_second);
            let inode = files[file];
            let counter = number as u64 + 1;
            match step {
                Step::Write(at, length) => {
                    let write = write_chunks(Target::Inode(inode), 1, counter, &[at as u64], length as u32);
                    node.call(1, write).0.unwrap();
                    grow(&mut expected[file], at + length);
                    for byte in 0..length {
                        expected[file][at + byte] = Some((counter, byte as u32));
                    }
                }
                Step::Allocate(at, length, clears, extends) => {
                    let done = process(&mut node, length, |done| Operation::Allocate {
                        inode: Target::Inode(inode),
                        range: range(at + done, length - done),
                        clears,
                        extends,
                        privileges: Privileges::Keep,
                    });
                    prop_assert_eq!(done, length);
                    if extends {
                        grow(&mut expected[file], at + length);
                    }
                    let end = expected[file].len().min(at + length);
                    if !clears && at < end {
                        let record = node.view().inode(inode).unwrap();
                        let view = node.view();
                        let (extents, _) = view.extents_within(&record, at as u64..end as u64, 1000).unwrap();
                        let covered: u64 = extents
                            .iter()
                            .filter_map(|extent| extent.within(at as u64..end as u64))
                            .map(|extent| u64::from(extent.length))
                            .sum();
                        prop_assert_eq!(covered, (end - at) as u64);
                    }
                    if clears && at < end {
                        expected[file][at..end].fill(None);
                    }
                }
                Step::Copy(at, length, to) => {
                    let copied = process(&mut node, length, |done| Operation::CopyRange {
                        from: Target::Inode(files[other]),
                        range: range(at + done, length - done),
                        to: Target::Inode(inode),
                        to_offset: (to + done) as u64,
                        privileges: Privileges::Keep,
                    });
                    let end = expected[other].len().min(at + length);
                    let part = expected[other].get(at..end.max(at)).unwrap_or_default().to_vec();
                    prop_assert_eq!(copied, part.len());
                    if !part.is_empty() {
                        grow(&mut expected[file], to + part.len());
                        expected[file][to..to + part.len()].copy_from_slice(&part);
                    }
                }
                Step::Truncate(size) => {
                    node.operate(truncate(inode, size as u64)).unwrap();
                    expected[file].resize(size, None);
                }
            }
            prop_assert_eq!(&bytes_of(&node, inode), &expected[file]);
            prop_assert_eq!(&bytes_of(&node, files[other]), &expected[other]);
            check_invariants(&node.view());
        }
    }
}

#[test]
fn shared_content_lives_until_the_last_file_that_has_it() {
    let mut node = Node::at_newest_level(1);
    let [from, to] = ["from", "to"].map(|name| node.entry(create(ROOT, name, NewKind::File)));
    node.call(1, write_chunks(Target::Inode(from), 1, 1, &[0, 10], 10))
        .0
        .unwrap();
    let copy = |range, to, to_offset| Operation::CopyRange {
        from: Target::Inode(from),
        range,
        to: Target::Inode(to),
        to_offset,
        privileges: Privileges::Keep,
    };
    node.operate(copy(range(0, 20), to, 5)).unwrap();
    let (_, effects) = node.call(1, Command::single(truncate(from, 0)));
    assert_eq!(effects.dead, []);
    let (_, effects) = node.call(1, Command::single(truncate(to, 15)));
    assert_eq!(effects.dead.len(), 1, "the second chunk");
    node.call(1, write_chunks(Target::Inode(from), 1, 3, &[0], 20))
        .0
        .unwrap();
    let overlapping = node.operate(copy(range(0, 10), from, 9));
    assert_eq!(overlapping, Err(FsError::InvalidArgument));
    assert!(node.operate(copy(range(0, 10), from, 10)).is_ok());
    check_invariants(&node.view());
}

#[test]
fn space_is_reserved_until_something_is_written_there() {
    let mut node = Node::at_newest_level(1);
    let file = node.entry(create(ROOT, "file", NewKind::File));
    let allocate = |extends, offset, length| Operation::Allocate {
        inode: Target::Inode(file),
        range: range(offset, length),
        clears: false,
        extends,
        privileges: Privileges::Keep,
    };
    node.operate(allocate(true, 0, 50)).unwrap();
    assert_eq!(node.attributes(file).allocated_bytes, 50);
    let is_reserved = |node: &Node, range| node.view().is_reserved(file, range).unwrap();
    assert!(is_reserved(&node, 0..50) && !is_reserved(&node, 40..60));
    node.call(1, write_chunks(Target::Inode(file), 1, 1, &[10], 10))
        .0
        .unwrap();
    assert_eq!(node.view().reserved_bytes(), 40);
    assert!(!is_reserved(&node, 0..20) && is_reserved(&node, 20..50));
    let content = bytes_of(&node, file);
    assert_eq!(content.iter().filter(|byte| byte.is_none()).count(), 40);
    // No space is reserved beyond the end of the file, and no range is reserved twice.
    node.operate(allocate(false, 0, 100)).unwrap();
    assert_eq!(node.attributes(file).allocated_bytes, 50);
    node.unlink_for_all("file");
    node.reclaim(100);
    assert_eq!(node.view().reserved_bytes(), 0);
    check_invariants(&node.view());
}

#[test]
fn a_whiteout_takes_the_place_of_a_name_that_was_moved() {
    let mut node = Node::at_newest_level(1);
    node.entry(create(ROOT, "from", NewKind::File));
    node.entry(create(ROOT, "to", NewKind::File));
    let rename = Operation::Rename {
        from_parent: Target::Inode(ROOT),
        from_name: name("from"),
        to_parent: Target::Inode(ROOT),
        to_name: name("to"),
        mode: RenameMode::Whiteout,
        held: OpenBySender::No,
    };
    node.operate(rename).unwrap();
    let left = node.view().lookup(ROOT, &name("from")).unwrap();
    assert_eq!((left.kind, left.rdev), (FileKind::CharacterDevice, 0));
    check_invariants(&node.view());
}

#[test]
fn a_time_of_access_changes_nothing_else() {
    let mut node = Node::at_newest_level(1);
    let file = node.entry(create(ROOT, "file", NewKind::File));
    let before = node.attributes(file);
    let read_at = |seconds| Operation::Accessed {
        files: vec![
            (file, before.atime.plus(std::time::Duration::from_secs(seconds))),
            (InodeNumber(999), Timestamp::default()),
        ],
    };
    let later = before.atime.plus(std::time::Duration::from_secs(5));
    let command = LogBody::Call(node.mutation(SessionId(1), Command::single(read_at(5))));
    node.apply_at(later.plus_nanoseconds(1), command);
    let expected = Attributes {
        atime: later,
        ..before.clone()
    };
    assert_eq!(node.attributes(file), expected);
    let outcome = node.operate(read_at(3)).unwrap();
    assert_eq!((node.attributes(file), outcome.touched), (expected, Vec::new()));
}

/// Encodes `user::…, user:1000:…, group::…, mask::…, other::…`.
fn list(permissions: [u16; 5]) -> Bytes {
    let mut value = 2u32.to_le_bytes().to_vec();
    for ((tag, id), permissions) in [(1u16, !0u32), (2, 1000), (4, !0), (0x10, !0), (0x20, !0)]
        .into_iter()
        .zip(permissions)
    {
        value.extend(tag.to_le_bytes());
        value.extend(permissions.to_le_bytes());
        value.extend(id.to_le_bytes());
    }
    value.into()
}

#[test]
fn an_access_control_list_and_the_mode_agree() {
    let mut node = Node::at_newest_level(1);
    let file = node.entry(create(ROOT, "file", NewKind::File));
    let set_list = |kind: AclKind, value: &Bytes| Operation::SetXattr {
        inode: Target::Inode(file),
        name: kind.name(),
        value: value.clone(),
        mode: XattrMode::Set,
    };
    let listed = |node: &Node| node.view().xattr(file, &AclKind::Access.name()).ok();
    node.operate(set_list(AclKind::Access, &list([6, 7, 4, 6, 0])))
        .unwrap();
    assert_eq!(node.attributes(file).mode, 0o660);
    let mode = |mode| AttributeChanges {
        mode: Some(mode),
        ..AttributeChanges::default()
    };
    node.operate(set(file, mode(0o741))).unwrap();
    assert_eq!(listed(&node), Some(list([7, 7, 4, 4, 1])));
    let refused = node.operate(set_list(AclKind::Default, &list([7; 5])));
    assert_eq!(refused, Err(FsError::AccessDenied), "only directories have one");
    // `user::rwx, group::r-x, other::---` can be expressed by the mode alone.
    let mut plain = 2u32.to_le_bytes().to_vec();
    plain.extend([1, 0, 7, 0, 255, 255, 255, 255, 4, 0, 5, 0, 255, 255, 255, 255]);
    plain.extend([0x20, 0, 0, 0, 255, 255, 255, 255]);
    node.operate(set_list(AclKind::Access, &plain.into())).unwrap();
    assert_eq!((listed(&node), node.attributes(file).mode), (None, 0o750));
    let remove = Operation::RemoveXattr {
        inode: Target::Inode(file),
        name: AclKind::Access.name(),
    };
    assert!(node.operate(remove).is_ok(), "although there is none");
    check_invariants(&node.view());
}

//! Encodes the file `queue` of a saved queue, and finds what is intact in a damaged one.
//! `node/docs/internals/formats.md` describes the formats.
//!
//! Invariants:
//! - Every format begins with its number, and ends with a CRC of all other bytes. `quorumfs status` relies on
//!   that.
//! - In the present format, damage in one place costs only the blocks of data that it touches. The index,
//!   which has everything else, is stored at both ends.
//! - Data that no checksum confirms is always reported as [`Damage`].

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use quorumfs_proto::crc::crc32c;
use quorumfs_proto::session_client::sentence;
use quorumfs_proto::{InodeNumber, codec};
use serde::{Deserialize, Serialize};

use super::completion::Damage;
use super::saved::Contents;
use crate::state::buffer::Pack;
use crate::state::pending::saved::SavedData;

const FORMAT: u8 = 2;
/// The format that has [`Contents`] with their data, and only one checksum.
const FIRST_FORMAT: u8 = 1;

/// The amount of data that one checksum covers.
const BLOCK_BYTES: usize = 4096;
/// The size of the length of the index, and of a CRC.
const LENGTH_BYTES: usize = 8;
const CRC_BYTES: usize = 4;

/// Everything but the data.
#[derive(Serialize, Deserialize)]
struct Index {
    /// Its payloads are empty.
    contents: Contents,
    /// In the order of [`replace_payloads`], in which they also follow the first copy of the index.
    payloads: Vec<Payload>,
}

#[derive(Serialize, Deserialize)]
struct Payload {
    bytes: usize,
    /// The CRC of each block.
    checksums: Vec<u32>,
}

/// What a file `queue` has yielded.
#[derive(Debug)]
pub(crate) enum Reading {
    Intact(Contents),
    /// Contents that may only be stored among the recovered files, and the damage in the data of each file.
    Damaged(Contents, BTreeMap<InodeNumber, Vec<Damage>>),
    /// Not even the names of the files are left.
    Destroyed,
}

pub(super) fn encode(mut contents: Contents) -> Vec<u8> {
    let mut data = Vec::new();
    replace_payloads(&mut contents, |payload| {
        data.push(payload.clone());
        (Bytes::new(), Vec::new())
    });
    let payloads = data
        .iter()
        .map(|payload| Payload {
            bytes: payload.len(),
            checksums: payload.chunks(BLOCK_BYTES).map(crc32c).collect(),
        })
        .collect();
    let index = codec::encode_checked_as(FORMAT, &Index { contents, payloads });
    let length = (index.len() as u64).to_le_bytes();
    let mut parts = vec![&[FORMAT][..], &length, &index];
    parts.extend(data.iter().map(|payload| &payload[..]));
    parts.extend([&index[..], &length, &[0; CRC_BYTES]]);
    let mut file = parts.concat();
    let end = file.len() - CRC_BYTES;
    let crc = crc32c(&file[..end]);
    file[end..].copy_from_slice(&crc.to_le_bytes());
    file
}

/// Fails only for an undamaged file that this release cannot understand.
pub(super) fn decode(file: &Bytes) -> anyhow::Result<Reading> {
    Ok(match codec::open_checked::<Contents>(file) {
        Ok((FIRST_FORMAT, fields)) => Reading::Intact(of_first_format(fields)?),
        Ok((FORMAT, _)) => match by_index(file).context("its index is malformed")? {
            (contents, damage) if damage.is_empty() => Reading::Intact(contents),
            (contents, damage) => Reading::Damaged(contents, damage),
        },
        Ok((format, _)) => bail!("it has the format {format}; upgrade QuorumFS"),
        Err(_) => match by_index(file).or_else(|| unverified(file)) {
            Some((contents, damage)) => Reading::Damaged(contents, damage),
            None => Reading::Destroyed,
        },
    })
}

fn of_first_format(fields: &[u8]) -> Result<Contents, codec::DecodeError> {
    let first: Contents<String> = codec::decode_fields(fields)?;
    Ok(Contents {
        cluster: first.cluster,
        root: first.root,
        client: sentence::parse(&first.client),
        before: first.before,
        entries: first.entries,
        data: first.data,
        progress: first.progress,
    })
}

/// Reads a file of the present format with whichever copy of the index is intact.
fn by_index(file: &Bytes) -> Option<(Contents, BTreeMap<InodeNumber, Vec<Damage>>)> {
    let copies = [first_index(file), last_index(file)];
    let (index, index_bytes) = copies.into_iter().flatten().find_map(|copy| {
        let (FORMAT, fields) = codec::open_checked::<Index>(copy).ok()? else {
            return None;
        };
        Some((codec::decode_fields::<Index>(fields).ok()?, copy.len()))
    })?;
    let mut contents = index.contents;
    let mut payloads = index.payloads.iter();
    let mut at = 1 + LENGTH_BYTES + index_bytes;
    let damage = replace_payloads(&mut contents, |_| {
        payloads.next().map_or_default(|payload| {
            let start = at.min(file.len());
            at += payload.bytes;
            verified(file.slice(start..at.min(file.len())), payload)
        })
    });
    Some((contents, damage))
}

fn first_index(file: &[u8]) -> Option<&[u8]> {
    let (length, rest) = file.get(1..)?.split_first_chunk::<LENGTH_BYTES>()?;
    rest.get(..usize::try_from(u64::from_le_bytes(*length)).ok()?)
}

fn last_index(file: &[u8]) -> Option<&[u8]> {
    let (body, _) = file.split_last_chunk::<CRC_BYTES>()?;
    let (rest, length) = body.split_last_chunk::<LENGTH_BYTES>()?;
    let bytes = usize::try_from(u64::from_le_bytes(*length)).ok()?;
    rest.get(rest.len().checked_sub(bytes)?..)
}

/// Returns `found` with zeros in the blocks that differ from `expected`, and the ranges of those blocks.
fn verified(found: Bytes, expected: &Payload) -> (Bytes, Vec<Range<usize>>) {
    let starts = (0..expected.bytes).step_by(BLOCK_BYTES);
    let damaged: Vec<_> = starts
        .map(|start| start..expected.bytes.min(start + BLOCK_BYTES))
        .zip(&expected.checksums)
        .filter(|(block, crc)| found.get(block.clone()).map(crc32c) != Some(**crc))
        .map(|(block, _)| block)
        .collect();
    if damaged.is_empty() {
        return (found, damaged);
    }
    let mut cleared = found.to_vec();
    cleared.resize(expected.bytes, 0);
    for block in &damaged {
        cleared[block.clone()].fill(0);
    }
    (cleared.into(), damaged)
}

/// Reads a damaged file of the first format, if its structure has survived. Any of its data may be wrong.
fn unverified(file: &[u8]) -> Option<(Contents, BTreeMap<InodeNumber, Vec<Damage>>)> {
    let (body, _) = file.split_last_chunk::<CRC_BYTES>()?;
    let mut contents = of_first_format(body.get(1..)?).ok()?;
    let mut packs = contents.data.values().flat_map(|data| &data.packs);
    if !packs.all(|pack| pack.is_consistent()) {
        return None;
    }
    let damage = replace_payloads(&mut contents, |payload| {
        (payload.clone(), std::iter::once(0..payload.len()).collect())
    });
    Some((contents, damage))
}

/// Replaces the held append and then the payload of each pack, file by file. `replace` also returns the
/// damaged ranges of a payload, which this function places in their files.
fn replace_payloads(
    contents: &mut Contents,
    mut replace: impl FnMut(&Bytes) -> (Bytes, Vec<Range<usize>>),
) -> BTreeMap<InodeNumber, Vec<Damage>> {
    let mut all = BTreeMap::new();
    for (inode, SavedData { append, packs }) in &mut contents.data {
        let mut damage = Vec::new();
        if let Some(append) = append {
            let (payload, damaged) = replace(append);
            *append = payload;
            damage.extend(damaged.into_iter().map(|block| Damage {
                pack: None,
                range: block.start as u64..block.end as u64,
            }));
        }
        for pack in packs {
            let (payload, damaged) = replace(&pack.payload);
            damage.extend(damaged.into_iter().flat_map(|block| damage_in(pack, block)));
            *pack = Arc::new(Pack {
                sequence: pack.sequence,
                payload,
                ranges: pack.ranges.clone(),
            });
        }
        if !damage.is_empty() {
            all.insert(*inode, damage);
        }
    }
    all
}

/// Returns the ranges of the file that `block` of the payload of `pack` has.
fn damage_in(pack: &Pack, block: Range<usize>) -> impl Iterator<Item = Damage> {
    pack.ranges.iter().filter_map(move |part| {
        let offset = u64::from(part.pack_offset);
        let start = (block.start as u64).saturating_sub(offset);
        let end = (block.end as u64).saturating_sub(offset).min(part.length.into());
        (start < end).then(|| Damage {
            pack: Some(pack.sequence),
            range: part.file_offset + start..part.file_offset + end,
        })
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::state::buffer::{packs_of, packs_of_all};
    use crate::tests::support::pattern;

    const FIRST: &[u8] = include_bytes!("../../../../tests/cluster/deferred/queue.1");

    fn read(file: &[u8]) -> Reading {
        decode(&Bytes::copy_from_slice(file)).unwrap()
    }

    /// Returns real contents, with a held append, a pack of several blocks and one of several ranges added.
    fn sample() -> Contents {
        let Reading::Intact(mut contents) = read(FIRST) else {
            panic!("the first format opens");
        };
        let long = SavedData {
            append: Some(pattern(300, 1).into()),
            packs: packs_of(70, pattern(2 * BLOCK_BYTES + 9, 2).into()),
        };
        let writes = [0, 5000, 20_000].map(|offset| (offset, Bytes::from(pattern(1500, offset))));
        let scattered = SavedData {
            append: None,
            packs: packs_of_all(writes.into_iter(), false),
        };
        contents.data.insert(InodeNumber(1 << 30), long);
        contents.data.insert(InodeNumber(1 << 31), scattered);
        contents
    }

    /// Checks that exactly the reported ranges are cleared, and returns their size.
    fn lost_bytes(whole: &Contents, file: &[u8]) -> u64 {
        let Reading::Damaged(found, damage) = read(file) else {
            panic!("the damage is noticed, and the index is found");
        };
        assert_eq!(codec::encode(&found.entries), codec::encode(&whole.entries));
        for (inode, data) in &whole.data {
            let damage = damage.get(inode).cloned().unwrap_or_default();
            for ((pack, start, mut expected), (.., bytes)) in parts(data).zip(parts(&found.data[inode])) {
                let end = start + expected.len() as u64;
                let within = damage.iter().filter(|damage| damage.pack == pack);
                for Damage { range, .. } in within.filter(|damage| (start..end).contains(&damage.range.start))
                {
                    expected[(range.start - start) as usize..(range.end - start) as usize].fill(0);
                }
                assert!(bytes == expected, "{inode} differs at {start}");
            }
        }
        let ranges = damage.values().flatten().map(|damage| &damage.range);
        ranges.map(|range| range.end - range.start).sum()
    }

    /// Returns the pack, the offset and the bytes of each range.
    fn parts(data: &SavedData) -> impl Iterator<Item = (Option<u64>, u64, Vec<u8>)> {
        let append = data.append.iter().map(|append| (None, 0, append.to_vec()));
        append.chain(data.packs.iter().flat_map(|pack| {
            pack.parts()
                .map(|part| (Some(pack.sequence), part.offset, part.bytes.to_vec()))
        }))
    }

    #[test]
    fn contents_survive_the_encoding() {
        let Reading::Intact(found) = read(&encode(sample())) else {
            panic!("it is intact");
        };
        assert_eq!(codec::encode(&found), codec::encode(&sample()));
        assert!(
            found.client.identity.is_some(),
            "a fence still covers the changes"
        );
    }

    #[test]
    fn changed_byte_costs_at_most_its_block() {
        let whole = sample();
        let file = encode(sample());
        let ends = (0..16).chain(file.len() - 16..file.len());
        for at in ends.chain((0..file.len()).step_by(13)) {
            let mut changed = file.clone();
            changed[at] ^= 0x41;
            assert!(lost_bytes(&whole, &changed) <= BLOCK_BYTES as u64, "byte {at}");
        }
    }

    #[test]
    fn either_end_may_be_lost() {
        let whole = sample();
        let file = encode(sample());
        let data = 1 + LENGTH_BYTES + first_index(&file).unwrap().len();
        for length in (data..file.len()).step_by(97) {
            assert!(lost_bytes(&whole, &file[..length]) <= (file.len() - length + BLOCK_BYTES) as u64);
        }
        let mut headless = file.clone();
        headless[..data].fill(0);
        assert_eq!(lost_bytes(&whole, &headless), 0);
        for length in 0..20 {
            assert_matches!(read(&file[..length]), Reading::Destroyed);
        }
    }

    #[test]
    fn all_data_of_damaged_first_format_is_in_doubt() {
        let mut readable = 0;
        for at in 0..FIRST.len() {
            let mut changed = FIRST.to_vec();
            changed[at] ^= 1;
            match read(&changed) {
                Reading::Intact(_) => panic!("byte {at} goes unnoticed"),
                Reading::Damaged(contents, damage) => {
                    readable += 1;
                    for (inode, data) in &contents.data {
                        assert_eq!(damage.get(inode).map_or(0, Vec::len), parts(data).count());
                    }
                }
                Reading::Destroyed => {}
            }
        }
        assert!(readable > FIRST.len() / 2, "{readable}");
    }

    #[test]
    fn newer_format_is_not_damage() {
        let error = decode(&codec::encode_checked_as(FORMAT + 1, &"anything")).unwrap_err();
        assert!(error.to_string().contains("upgrade QuorumFS"), "{error}");
    }
}

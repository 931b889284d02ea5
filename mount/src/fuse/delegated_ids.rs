//! The user IDs that this machine delegates to the containers of its users (`subuid(5)`).
//!
//! The file is read for each question, because ranges are added while a mount runs. Only requests in
//! snapshots ask.

const FILE: &str = "/etc/subuid";

/// Whether `uid` is delegated. A machine without the file delegates none.
pub fn is_delegated(uid: u32) -> bool {
    std::fs::read(FILE).is_ok_and(|bytes| lists(&String::from_utf8_lossy(&bytes), uid))
}

fn lists(text: &str, uid: u32) -> bool {
    let mut ranges = text.lines().filter_map(range_in);
    ranges.any(|range| range.contains(&uid.into()))
}

/// Parses `OWNER:FIRST:COUNT`.
fn range_in(line: &str) -> Option<std::ops::Range<u64>> {
    let (owner, numbers) = line.trim().split_once(':')?;
    let (first, count) = numbers.split_once(':')?;
    let (first, count) = (first.parse::<u64>().ok()?, count.parse().ok()?);
    // Some setups delegate a person's own ID, to map it into a container. It still stands for that person.
    (!owner.starts_with('#') && count > 1).then(|| first..first.saturating_add(count))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_ranges_count() {
        let text = "#old:2000:10\nbroken\na:x:1\nroot:1000:1\nanna:100000:65536\n1001:4294967290:99\n";
        for uid in [100_000, 165_535, u32::MAX] {
            assert!(lists(text, uid), "{uid}");
        }
        for uid in [0, 1000, 2001, 99_999, 165_536] {
            assert!(!lists(text, uid), "{uid}");
        }
    }
}

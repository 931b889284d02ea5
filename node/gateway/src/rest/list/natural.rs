//! Natural sort order of file names: case is ignored, and `2.jpg` comes before `10.jpg`.

/// Returns a key whose byte order is the natural order of `name`. Different names can have the same key.
pub(super) fn natural_key(name: &[u8]) -> Vec<u8> {
    let name = super::pattern::composed(name).to_lowercase();
    let mut key = Vec::with_capacity(name.len() + 2);
    for mut run in name
        .as_bytes()
        .chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit())
    {
        if run[0].is_ascii_digit() {
            // Without leading zeros, a longer number is larger. The length fits in a byte because a name has
            // at most 255 bytes.
            run = &run[run.iter().take_while(|digit| **digit == b'0').count()..];
            key.extend([b'0', run.len() as u8]);
        }
        key.extend(run);
    }
    key
}

#[cfg(test)]
mod tests {
    use super::natural_key;

    #[test]
    fn natural_order_compares_numbers() {
        let longest = "1".repeat(255);
        let names =
            format!(".x 0 2 010 11 99999999999999999999999 {longest} a a.txt A1 a1.9 a1.10 a2 ab B ä1 Ä2");
        for pair in Vec::from_iter(names.split(' ')).windows(2) {
            assert!(
                natural_key(pair[0].as_bytes()) < natural_key(pair[1].as_bytes()),
                "{pair:?}"
            );
        }
        assert_eq!(natural_key(b"A007"), natural_key(b"a7"));
        assert!(natural_key(b"\xff9") < natural_key(b"\xff10"));
    }
}

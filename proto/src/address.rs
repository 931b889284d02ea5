//! Takes apart addresses of the form `HOST:PORT`, in which an IPv6 host is in brackets. It validates nothing.

/// Returns the host, as it is written, and the port, which is empty if there is none.
pub fn split(address: &str) -> (&str, &str) {
    address.rsplit_once(':').unwrap_or((address, ""))
}

/// Returns the host without brackets.
pub fn host_of(address: &str) -> &str {
    split(address).0.trim_matches(['[', ']'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_colon_separates() {
        assert_eq!(split("[::1]:3030"), ("[::1]", "3030"));
        assert_eq!(split("a"), ("a", ""));
        assert_eq!(host_of("[::1]:3030"), "::1");
    }
}

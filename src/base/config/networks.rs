//! Lists of networks, such as `10.0.0.0/8 192.168.1.7 fd00::/8`.

use ipnet::IpNet;
use std::net::IpAddr;

/// Checks the words of a directive; a single empty word means none.
pub(super) fn check(words: &[&str]) -> Result<String, &'static str> {
    let list = words.join(" ");
    if list.split_ascii_whitespace().any(|word| network(word).is_none()) {
        return Err("it takes IP addresses and networks such as 10.0.0.0/24, separated by spaces");
    }
    Ok(list.trim_ascii().into())
}

/// Whether `address` lies in a network of `list`.
pub fn contains(list: &str, address: IpAddr) -> bool {
    list.split_ascii_whitespace().filter_map(network).any(|network| network.contains(&address.to_canonical()))
}

fn network(word: &str) -> Option<IpNet> {
    word.parse().ok().or_else(|| Some(word.parse::<IpAddr>().ok()?.to_canonical().into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_in_a_network_of_its_own_family() {
        let list = check(&["10.1.2.3/16", "192.0.2.7", "fd00::/8"]).unwrap();
        let has = |address: &str| contains(&list, address.parse().unwrap());
        assert!(["10.1.255.0", "::ffff:10.1.0.1", "192.0.2.7", "fd12::1"].into_iter().all(has));
        assert!(!["10.2.0.0", "192.0.2.8", "::1", "127.0.0.1"].into_iter().any(has));
        assert!(
            ["web1", "10.0.0.0/33", "10.0.0.1,10.0.0.2", "10.*"].iter().all(|word| check(&[word]).is_err())
        );
    }
}

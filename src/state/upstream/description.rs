//! What the servers of a pool say about its data, as if they were one. In proxy mode, INFO, HELLO and CONFIG GET tell that, as clients
//! choose their commands by the version, and warn of eviction.

use crate::ordered::VecMap;

/// What the servers are asked about.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Subject {
    Info,
    Directives,
}

/// The names and values that one server has told. Each module has a field of its own, such as `module:name=bf`.
pub(crate) type Fields = VecMap<String, String>;

/// The policy of servers that do not tell theirs.
const UNKNOWN_POLICY: &str = "unknown";

/// The answers of those servers that have given any.
#[derive(Default)]
pub(crate) struct Description(pub(crate) Vec<Fields>);

impl Description {
    /// The values of a field; `None` unless all servers have it.
    fn all(&self, name: &str) -> Option<Vec<&str>> {
        let values: Option<Vec<_>> =
            self.0.iter().map(|fields| fields.get(&name.into()).map(String::as_str)).collect();
        values.filter(|values| !values.is_empty())
    }

    /// The lowest of the versions in a field.
    pub(crate) fn version(&self, name: &str) -> Option<&str> {
        let numbers =
            |version: &&str| Vec::from_iter(version.split('.').map(|it| it.parse::<u32>().unwrap_or(0)));
        self.all(name)?.into_iter().min_by_key(numbers)
    }

    pub(crate) fn sum(&self, name: &str) -> Option<u64> {
        self.all(name)?.into_iter().try_fold(0u64, |sum, value| Some(sum.saturating_add(value.parse().ok()?)))
    }

    /// The memory limit of all together, which is 0 if one has none.
    pub(crate) fn maxmemory(&self) -> Option<u64> {
        if self.all("maxmemory")?.contains(&"0") { Some(0) } else { self.sum("maxmemory") }
    }

    /// The policy in a field: one that evicts, if any does.
    pub(crate) fn policy(&self, name: &str) -> &str {
        let policies = self.all(name).unwrap_or_default();
        policies.into_iter().min_by_key(|policy| *policy == "noeviction").unwrap_or(UNKNOWN_POLICY)
    }

    pub(crate) fn have_module(&self, name: &str) -> bool {
        self.all(&format!("module:name={name}")).is_some()
    }

    /// The value on which all servers agree.
    pub(crate) fn common(&self, name: &str) -> Option<&str> {
        let values = self.all(name)?;
        values.iter().all(|value| *value == values[0]).then_some(values[0])
    }

    /// The keys of the servers' database `db`, those of them that expire, and their mean TTL in ms.
    pub(crate) fn keys(&self, db: usize) -> (u64, u64, u64) {
        let (mut keys, mut expires, mut ttls_ms) = (0u64, 0u64, 0u128);
        for line in self.0.iter().filter_map(|fields| fields.get(&format!("db{db}"))) {
            let [own, own_expires, ttl_ms] = ["keys=", "expires=", "avg_ttl="].map(|name| {
                line.split(',').find_map(|figure| figure.strip_prefix(name)?.parse::<u64>().ok()).unwrap_or(0)
            });
            (keys, expires) = (keys.saturating_add(own), expires.saturating_add(own_expires));
            ttls_ms = ttls_ms.saturating_add(u128::from(own_expires) * u128::from(ttl_ms));
        }
        (keys, expires, ttls_ms.checked_div(expires.into()).unwrap_or(0) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(servers: &[&str]) -> Description {
        let pairs = |text: &&str| {
            text.split(' ')
                .filter_map(|field| field.split_once(':'))
                .map(|(a, b)| (a.into(), b.into()))
                .collect()
        };
        Description(servers.iter().map(pairs).collect())
    }

    #[test]
    fn several_servers_are_described_by_the_weakest() {
        let both = of(&[
            "redis:7.10.0 valkey:9.0.0 maxmemory:10 policy:noeviction db1:keys=3,expires=1,avg_ttl=40",
            "redis:7.9.2 maxmemory:5 policy:volatile-lru db1:keys=4,expires=3,avg_ttl=80",
        ]);
        assert_eq!([both.version("redis"), both.version("valkey")], [Some("7.9.2"), None]);
        assert_eq!(
            (both.maxmemory(), both.policy("policy"), both.common("policy")),
            (Some(15), "volatile-lru", None)
        );
        assert_eq!([both.keys(0), both.keys(1)], [(0, 0, 0), (7, 4, 70)]);
        assert_eq!(of(&["maxmemory:10", "maxmemory:0"]).maxmemory(), Some(0));
        assert_eq!((of(&[]).policy("policy"), of(&[]).maxmemory()), ("unknown", None));
    }
}

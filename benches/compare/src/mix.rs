//! The shapes of production caches: which keys are read and written, and their sizes and TTLs.
//!
//! They are generated from statistics, not replayed from traces. A key's size and TTL follow from its number, so all
//! servers get the same items.

use fastrand::Rng;

use crate::workload::{Protocol, array};

/// The standard deviation of the logarithm of sizes. This is an assumption, as the statistics give only means.
const SIZE_SIGMA: f64 = 0.7;
const PARETO_SCALE: f64 = 214.476;
const PARETO_SHAPE: f64 = 0.348238;
/// Well below the largest item of memcached.
const MAX_VALUE_BYTES: usize = 500_000;

/// How the sizes of values are distributed.
#[derive(Clone, Copy)]
enum Sizes {
    /// Log-normally, with this mean in bytes.
    Around(f64),
    /// By a generalised Pareto distribution: most are small, and a few very large.
    Pareto,
}

/// A load, and the cache that it meets.
#[derive(Clone, Copy)]
pub(crate) struct Mix {
    pub(crate) name: &'static str,
    key_bytes: usize,
    sizes: Sizes,
    /// The share of operations that write without a read.
    writes: f64,
    /// The share that read a key which nobody ever writes.
    vain_reads: f64,
    /// The n-th key is used 1/n^exponent times as often as the first. Invariant: it is not 1.
    exponent: f64,
    keys: u64,
    /// TTLs in seconds, each with its share of the keys. Most are a sixtieth of the real ones, so keys expire in a run.
    ttls: &'static [(u32, f64)],
    pub(crate) memory_mb: u64,
    /// The operations that fill and age the cache.
    pub(crate) filling: u64,
}

/// Six of Twitter's clusters in March 2020, and a general cache with many misses.
pub(crate) const MIXES: [Mix; 7] = [
    Mix {
        name: "twitter 4",
        key_bytes: 67,
        sizes: Sizes::Around(2_439.0),
        writes: 0.07,
        vain_reads: 0.0,
        exponent: 1.1,
        keys: 160_000_000,
        ttls: &[(1, 0.39), (5, 0.24), (60, 0.13), (10, 0.12), (240, 0.12)],
        memory_mb: 256,
        filling: 1_200_000,
    },
    Mix {
        name: "twitter 12",
        key_bytes: 44,
        sizes: Sizes::Around(1_030.0),
        writes: 0.8,
        vain_reads: 0.0,
        exponent: 0.3,
        keys: 8_000_000,
        ttls: &[(5, 0.5), (300, 0.5)],
        memory_mb: 256,
        filling: 480_000,
    },
    Mix {
        name: "twitter 19",
        key_bytes: 42,
        sizes: Sizes::Around(101.0),
        writes: 0.25,
        vain_reads: 0.0,
        exponent: 0.735,
        keys: 8_000_000,
        ttls: &[(450, 1.0)],
        memory_mb: 128,
        filling: 2_400_000,
    },
    Mix {
        name: "twitter 27",
        key_bytes: 66,
        sizes: Sizes::Around(8.0),
        writes: 0.15,
        vain_reads: 0.0,
        exponent: 1.065,
        keys: 8_000_000_000,
        ttls: &[(86400, 0.3), (1440, 0.3), (240, 0.4)],
        memory_mb: 128,
        filling: 4_000_000,
    },
    Mix {
        name: "twitter 37",
        key_bytes: 72,
        sizes: Sizes::Around(20_134.0),
        writes: 0.37,
        vain_reads: 0.0,
        exponent: 0.425,
        keys: 240_000,
        ttls: &[(20, 0.94), (120, 0.06)],
        memory_mb: 1024,
        filling: 160_000,
    },
    Mix {
        name: "twitter 52",
        key_bytes: 20,
        sizes: Sizes::Around(273.0),
        writes: 0.06,
        vain_reads: 0.0,
        exponent: 1.21,
        keys: 400_000_000,
        ttls: &[(1440, 0.72), (20160, 0.28)],
        memory_mb: 128,
        filling: 8_000_000,
    },
    Mix {
        name: "general",
        key_bytes: 36,
        sizes: Sizes::Pareto,
        writes: 0.03,
        vain_reads: 0.13,
        exponent: 0.9,
        keys: 12_000_000,
        ttls: &[],
        memory_mb: 128,
        filling: 2_000_000,
    },
];

/// What a client does with a key.
pub(crate) enum Operation {
    Read(u64),
    Write(u64),
}

impl Mix {
    /// The same shape with a cache and keys that are smaller by this `factor`.
    pub(crate) fn shrunk(self, factor: u64) -> Mix {
        Mix {
            keys: self.keys / factor,
            memory_mb: self.memory_mb / factor,
            filling: self.filling / factor,
            ..self
        }
    }

    /// The next operation.
    pub(crate) fn draw(&self, rng: &mut Rng) -> Operation {
        let point = rng.f64();
        if point < self.vain_reads {
            return Operation::Read(rng.u64(self.keys + 1..));
        }
        // The inverse of the continuous distribution, as a table of billions of keys would not fit.
        let power = 1.0 - self.exponent;
        let key = (((self.keys as f64).powf(power) - 1.0) * rng.f64() + 1.0).powf(power.recip()) as u64;
        if point < self.vain_reads + self.writes { Operation::Write(key) } else { Operation::Read(key) }
    }

    /// Whether a client that misses `key` has a value to write.
    pub(crate) fn has_value(&self, key: u64) -> bool {
        key <= self.keys
    }

    /// Appends a request that reads `key`.
    pub(crate) fn read(&self, key: u64, protocol: Protocol, out: &mut Vec<u8>) {
        let name = self.name_of(key);
        match protocol {
            Protocol::Resp => array(&[b"GET", name.as_bytes()], out),
            Protocol::Memcached => out.extend_from_slice(format!("get {name}\r\n").as_bytes()),
        }
    }

    /// Appends a request that writes `key`.
    pub(crate) fn write(&self, key: u64, protocol: Protocol, rng: &mut Rng, out: &mut Vec<u8>) {
        let name = self.name_of(key);
        // A new value seldom has exactly the size of the old one, which a server could overwrite in place.
        let bytes = (self.size_of(key) * (0.95 + 0.1 * rng.f64())).round() as usize;
        let value = vec![b'x'; bytes.clamp(1, MAX_VALUE_BYTES)];
        match (protocol, self.ttl_of(key)) {
            (Protocol::Resp, None) => array(&[b"SET", name.as_bytes(), &value], out),
            (Protocol::Resp, Some(ttl)) => {
                array(&[b"SET", name.as_bytes(), &value, b"EX", ttl.to_string().as_bytes()], out);
            }
            (Protocol::Memcached, ttl) => {
                let line = format!("set {name} 0 {} {}\r\n", ttl.unwrap_or(0), value.len());
                out.extend_from_slice(line.as_bytes());
                out.extend_from_slice(&value);
                out.extend_from_slice(b"\r\n");
            }
        }
    }

    fn name_of(&self, key: u64) -> String {
        format!("{key:k>width$}", width = self.key_bytes)
    }

    fn size_of(&self, key: u64) -> f64 {
        // The first numbers of neighbouring seeds are related.
        let mut rng = Rng::with_seed(key).fork();
        let above_zero = 1.0 - rng.f64();
        match self.sizes {
            Sizes::Around(mean) => {
                let normal = (-2.0 * above_zero.ln()).sqrt() * (std::f64::consts::TAU * rng.f64()).cos();
                mean * (SIZE_SIGMA * (normal - SIZE_SIGMA / 2.0)).exp()
            }
            Sizes::Pareto => PARETO_SCALE / PARETO_SHAPE * (above_zero.powf(-PARETO_SHAPE) - 1.0),
        }
    }

    fn ttl_of(&self, key: u64) -> Option<u32> {
        let mut point = Rng::with_seed(!key).fork().f64();
        for (seconds, share) in self.ttls {
            if point < *share {
                return Some(*seconds);
            }
            point -= share;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DRAWS: u64 = 50_000;

    fn assert_share(expected: f64, mut holds: impl FnMut(u64) -> bool) {
        let share = (0..DRAWS).filter(|nth| holds(*nth)).count() as f64 / DRAWS as f64;
        assert!((share - expected).abs() < 0.015, "{share} instead of {expected}");
    }

    #[test]
    fn operations_and_items_follow_the_statistics() {
        let rng = &mut Rng::with_seed(1);
        for mix in MIXES {
            assert_share(mix.writes, |_| matches!(mix.draw(rng), Operation::Write(_)));
            assert_share(
                mix.vain_reads,
                |_| matches!(mix.draw(rng), Operation::Read(key) if !mix.has_value(key)),
            );
            for (seconds, share) in mix.ttls {
                assert_share(*share, |key| mix.ttl_of(key) == Some(*seconds));
            }
            let expected = match mix.sizes {
                Sizes::Around(mean) => mean,
                Sizes::Pareto => PARETO_SCALE / (1.0 - PARETO_SHAPE),
            };
            let mean = (0..DRAWS).map(|key| mix.size_of(key)).sum::<f64>() / DRAWS as f64;
            assert!((mean / expected - 1.0).abs() < 0.05, "{}: {mean} bytes", mix.name);
            assert_eq!([1, u64::MAX].map(|key| mix.name_of(key).len()), [mix.key_bytes; 2]);
        }
    }
}

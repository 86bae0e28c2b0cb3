//! The values that the sweep's requests work on.

use std::ops::Range;

use super::example::Words;

/// The types that can be large. `expiring` is a hash whose fields expire.
pub const TYPES: &[&str] =
    &["string", "list", "set", "zset", "hash", "expiring", "stream", "geo", "hll", "json", "bloom"];

/// Elements sort by their numbers, and compression cannot hide their size.
pub fn element(number: usize) -> String {
    format!("e{number:05}{:032x}", fastrand::Rng::with_seed(number as u64).u128(..))
}

pub fn split(line: &str) -> Words {
    line.split(' ').map(|word| word.as_bytes().to_vec()).collect()
}

/// The requests that replace `key` by a value with the elements of these `numbers`.
pub fn build(name: &str, key: &str, numbers: Range<usize>) -> Vec<Words> {
    let each =
        |text: fn(usize, String) -> String| Vec::from_iter(numbers.clone().map(|n| text(n, element(n))));
    let (elements, count) = (each(|_, element| element), numbers.len());
    let pairs = || each(|n, element| format!("{element} {n}")).join(" ");
    let mut lines = vec![format!("DEL {key}")];
    match name {
        "none" => {}
        "number" => lines.push(format!("SET {key} 100")),
        "string" => lines.push(format!("SET {key} {}", elements.concat())),
        "list" => lines.push(format!("RPUSH {key} {}", elements.join(" "))),
        "set" => lines.push(format!("SADD {key} {}", elements.join(" "))),
        "hll" => lines.push(format!("PFADD {key} {}", elements.join(" "))),
        "zset" => lines.push(format!("ZADD {key} {}", each(|n, it| format!("{n} {it}")).join(" "))),
        "hash" => lines.push(format!("HSET {key} {}", pairs())),
        "expiring" => lines.push(format!("HSETEX {key} EX 100000 FIELDS {count} {}", pairs())),
        "geo" => {
            let places = each(|n, element| format!("{} {} {element}", n % 170, n / 170));
            lines.push(format!("GEOADD {key} {}", places.join(" ")));
        }
        "stream" => {
            lines.extend(numbers.clone().map(|n| format!("XADD {key} {n}-1 job {}", element(n))));
            lines.push(format!("XGROUP CREATE {key} group 0"));
            lines.push(format!("XREADGROUP GROUP group reader COUNT {} STREAMS {key} >", count * 3 / 4));
        }
        "json" => {
            let list = each(|_, element| format!("\"{element}\"")).join(",");
            let map = each(|n, element| format!("\"{element}\":{n}")).join(",");
            let small = r#""number":1,"flag":true,"text":"a","small":{"a":1}"#;
            lines.push(format!(r#"JSON.SET {key} $ {{{small},"list":[{list}],"map":{{{map}}}}}"#));
        }
        "bloom" => {
            lines.push(format!("BF.INSERT {key} CAPACITY {} ITEMS {}", count * 30, elements.join(" ")));
        }
        _ => panic!("no such type: {name}"),
    }
    lines.iter().map(|line| split(line)).collect()
}

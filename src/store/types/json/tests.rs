use super::*;
use fastrand::Rng;

/// A document in its plainest form.
#[derive(Clone)]
enum Model {
    Scalar(&'static str),
    String(String),
    /// The names of an array's elements are ignored.
    Items(Kind, Vec<(String, Model)>),
}

const SCALARS: [&str; 12] = [
    "1",
    "255",
    "-129",
    "4294967295",
    "-5000000000",
    "0.5",
    "-0.0",
    "0.1",
    "1e21",
    "18446744073709551615",
    "true",
    "null",
];

fn random_string(rng: &mut Rng) -> String {
    let len = if rng.u8(..) == 0 { rng.usize(8170..8200) } else { rng.usize(..12) };
    ["x", "x", "é", "\"\u{1}\n"][rng.usize(..4)].repeat(len)
}

impl Model {
    /// A value with up to `width` items.
    fn random(rng: &mut Rng, width: usize) -> Model {
        match rng.u8(..if width == 0 { 2 } else { 5 }) {
            0 => Model::Scalar(SCALARS[rng.usize(..SCALARS.len())]),
            1 => Model::String(random_string(rng)),
            2 => {
                let alike = &SCALARS[rng.usize(..8)..][..2];
                let elements =
                    (0..rng.usize(..=width)).map(|_| (String::new(), Model::Scalar(alike[rng.usize(..2)])));
                Model::Items(Kind::Array, elements.collect())
            }
            n => {
                let len = rng.usize(..=width);
                Model::container(rng, if n == 3 { Kind::Array } else { Kind::Object }, len)
            }
        }
    }

    fn container(rng: &mut Rng, kind: Kind, len: usize) -> Model {
        let item = |_| {
            (
                format!("{}{}", random_string(rng), rng.u64(..)),
                Model::random(rng, if len < 200 { len / 30 } else { 0 }),
            )
        };
        Model::Items(kind, (0..len).map(item).collect())
    }

    fn text(&self) -> String {
        let quoted = |string: &str| serde_json::to_string(string).unwrap();
        match self {
            Model::Scalar(text) => text.to_string(),
            Model::String(string) => quoted(string),
            Model::Items(Kind::Array, items) => {
                format!("[{}]", Vec::from_iter(items.iter().map(|item| item.1.text())).join(","))
            }
            Model::Items(_, items) => {
                let members = items.iter().map(|(name, value)| quoted(name) + ":" + &value.text());
                format!("{{{}}}", Vec::from_iter(members).join(","))
            }
        }
    }

    fn json(&self) -> Json {
        json(&self.text())
    }

    fn merge(&mut self, patch: &Model) {
        let Model::Items(Kind::Object, changes) = patch else { return *self = patch.clone() };
        let Model::Items(Kind::Object, members) = self else {
            *self = Model::Items(Kind::Object, Vec::new());
            return self.merge(patch);
        };
        for (name, change) in changes {
            let at = members.iter().position(|member| member.0 == *name).unwrap_or_else(|| {
                members.push((name.clone(), Model::Scalar("null")));
                members.len() - 1
            });
            match change {
                Model::Scalar("null") => drop(members.swap_remove(at)),
                _ => members[at].1.merge(change),
            }
        }
    }

    /// Makes the same random change to the model and to the value at `place`, or to something within them.
    fn change(&mut self, rng: &mut Rng, draft: &mut Draft, place: &[usize]) {
        match self {
            Model::Items(_, items) if !items.is_empty() && rng.bool() => {
                for _ in 0..2 {
                    let at = rng.usize(..items.len());
                    items[at].1.change(rng, draft, &[place, &[at]].concat());
                }
            }
            _ => {
                let value = draft.at(place);
                *value = self.changed(rng, value.root());
            }
        }
    }

    fn changed(&mut self, rng: &mut Rng, node: Node) -> Json {
        let (len, count) = (node.len(), [1, 1, 5, 140][rng.usize(..4)]);
        let mut some = rng.choose_multiple(0..len, count);
        rng.shuffle(&mut some);
        let Model::Items(_, mut new) = Model::container(rng, Kind::Object, count) else { unreachable!() };
        match (&mut *self, rng.u8(..3)) {
            (Model::String(string), 0 | 1) => {
                let more = "é\n".repeat(count * 20);
                *string += &more;
                node.with_suffix(&more)
            }
            (Model::Items(kind, items), 0) => {
                if *kind == Kind::Array {
                    some.sort_unstable_by(|a, b| b.cmp(a));
                    some.iter().for_each(|at| drop(items.remove(*at)));
                } else {
                    let nulls = some.iter().map(|at| (items[*at].0.clone(), Model::Scalar("null"))).collect();
                    self.merge(&Model::Items(Kind::Object, nulls));
                }
                node.without(some)
            }
            (Model::Items(Kind::Array, items), 1) => {
                let at = [0, len, rng.usize(..=len)][rng.usize(..3)];
                let values = Vec::from_iter(new.iter().map(|item| item.1.json()));
                items.splice(at..at, new);
                node.with_elements(at, &values)
            }
            (Model::Items(Kind::Array, items), _) => {
                let kept = rng.usize(..=len / 2)..rng.usize(len / 2..=len);
                *items = items[kept.clone()].to_vec();
                node.trimmed(kept)
            }
            (Model::Items(_, items), 1) => {
                items.push(new[0].clone());
                node.with_member(Json::string(&new[0].0).root(), new[0].1.json().root())
            }
            (Model::Items(_, items), _) => {
                new.extend(
                    some.iter().map(|at| (items[*at].0.clone(), Model::Scalar(["null", "7"][at % 2]))),
                );
                rng.shuffle(&mut new);
                let patch = Model::Items(Kind::Object, new);
                self.merge(&patch);
                node.merged(patch.json().root())
            }
            _ => {
                *self = Model::random(rng, 4 * count);
                self.json()
            }
        }
    }
}

fn json(text: &str) -> Json {
    Json::parse(text.as_bytes()).unwrap()
}

fn assert_same(document: &Json, model: &Model, seed: u64) {
    let (text, mut written, mut writer) = (model.text(), Vec::new(), TextWriter::new(document.clone()));
    while let (before, false) = (written.len(), writer.write(&mut written, 1)) {
        assert!(written.len() - before < 64 << 10);
    }
    assert!(written == text.as_bytes() && document.text_len() == text.len(), "seed {seed}");
    let shown = |document: &Json| {
        let mut text = Vec::new();
        document.root().write(&mut text);
        text
    };
    let parsed = json(&text);
    assert!(shown(&parsed) == shown(document), "seed {seed}");
    // This looks up every name in the document.
    assert!(parsed.root().equals(document.root()), "seed {seed}");
}

#[test]
fn edits_agree_with_a_model_and_leave_clones_alone() {
    for seed in 0..10 {
        let rng = &mut Rng::with_seed(seed);
        let len = [0, 5, 128, 504, 4000][seed as usize % 5];
        let mut model = Model::container(rng, [Kind::Array, Kind::Object][seed as usize % 2], len);
        let mut document = model.json();
        for _ in 0..3 {
            let mut draft = Draft::new(document.clone());
            let before = document.root().text();
            (0..8).for_each(|_| model.change(rng, &mut draft, &[]));
            assert!(std::mem::replace(&mut document, draft.finish()).root().text() == before);
            assert_same(&document, &model, seed);
        }
    }
}

fn large() -> Json {
    let members = Vec::from_iter((0..20_000).map(|n| format!(r#""name {n}":{n}"#))).join(",");
    json(&format!(r#"[{{{members}}},[{}1],"{}"]"#, "70000,".repeat(100_000), "x".repeat(1 << 20)))
}

/// Defragments all that `document` does not share; returns the bytes that were moved, and the number of steps.
fn defragment(document: &mut Json) -> (usize, usize) {
    let (mut mover, mut at, mut steps) = (Mover::new(|_| true), Position::default(), 1);
    while !document.defragment(&mut at, &mut mover) {
        mover.renew();
        steps += 1;
    }
    (mover.moves.bytes, steps)
}

#[test]
fn a_change_copies_only_the_blocks_that_it_touches() {
    let mut document = large();
    let changes: [fn(Node) -> Json; 3] = [
        |object| object.without([7]),
        |array| array.with_elements(0, &[Json::default()]),
        |string| string.with_suffix("y"),
    ];
    for (position, change) in changes.into_iter().enumerate() {
        let mut draft = Draft::new(document.clone());
        let value = draft.at(&[position]);
        *value = change(value.root());
        let (own_bytes, _) = defragment(&mut draft.finish());
        assert!((1..10_000).contains(&own_bytes), "{own_bytes}");
    }
    let (moved, steps) = defragment(&mut document);
    assert!(moved > document.weight() * 8 / 10 && steps > 10, "{moved} in {steps} steps");
    assert!(document == large());
}

#[test]
fn arrays_of_numbers_take_little_more_than_their_bits() {
    for (element, bytes) in [("200", 1), ("-300", 2), ("0.10000000149011612", 4), ("0.1", 8)] {
        assert!(json(&format!("[{}]", [element; 1536].join(","))).weight() < 1536 * bytes + 600, "{element}");
    }
    let mut array = json(&format!("[{}]", ["1"; 500].join(",")));
    (0..100).for_each(|_| array = array.root().with_elements(0, &[json("1")]));
    assert!(array.weight() < 1000, "insertions have left small blocks");
}

#[test]
fn a_repeated_name_keeps_its_first_position_and_gets_its_last_value() {
    for count in [1, 127, 1000] {
        let others: String = (0..count).map(|n| format!(r#","{n}":0"#)).collect();
        assert_eq!(
            json(&format!(r#"[0,{{"a":1{others},"\u0061":2}}]"#)),
            json(&format!(r#"[0,{{"a":2{others}}}]"#))
        );
    }
}

#[test]
fn only_replies_shorten_narrow_floats() {
    assert!(json("[0.1,0.5]").root().without([0]).root().holds_only_f32(), "the array's past shows");
    for count in [1, 600] {
        let array = |element| format!("[[{}]]", vec![element; count].join(","));
        for (exact, short) in [("0.10000000149011612", "0.1"), ("3.140625", "3.14"), ("511.75", "511.75")] {
            let (document, mut stored, mut shown) = (json(&array(exact)), Vec::new(), Vec::new());
            document.write(&mut stored);
            document.root().write(&mut shown);
            assert_eq!((stored, shown), (array(exact).into(), array(short).into()));
        }
    }
}

#[test]
fn the_length_of_an_indented_text_is_known() {
    let style = Style { indent: b"\t\t\t", newline: b"\r\n", space: b" " };
    let (document, mut text) = (json(r#"{"a":[1,[],{"b":{}}],"c":"d"}"#), Vec::new());
    style.write(document.root(), 2, &mut text);
    assert_eq!((text.len(), Json::parse(&text)), (style.text_len(document.root(), 2), Ok(document)));
}

const CBOR: &[u8] = b"\xa2\x61a\x85\xf6\xf5\x39\x01\x00\xf9\xb8\x00\x62\xc3\xa9\x61b\x85\xd8\x48\x42\xff\x01\xd8\x45\x42\xff\xff\
    \xd8\x54\x42\x01\x00\xd8\x55\x44\x00\x00\xc0\x3f\xda\x00\x01\x00\x00\x42\x20\x40";

#[test]
fn cbor_is_read_with_its_typed_arrays() {
    let text = r#"{"a":[null,true,-257,-0.5,"é"],"b":[[-1,1],[65535],[5.960464477539063e-8],[1.5],[2.5]]}"#;
    assert_eq!(Json::from_cbor(CBOR), Ok(json(text)));
    assert!((0..CBOR.len()).all(|len| Json::from_cbor(&CBOR[..len]).is_err()));
    for bad in [
        &b"\xf9\x7c\x00"[..],
        b"\x61\xff",
        b"\xa1\x01\x01",
        b"\xd8\x45\x41\x00",
        b"\x01\x01",
        &[0x81; 100_000],
    ] {
        assert!(Json::from_cbor(bad).is_err());
    }
}

#[test]
fn the_parsers_bear_damaged_input() {
    let rng = &mut Rng::with_seed(1);
    let mut damage = |sample: &[u8], check: fn(&[u8])| {
        for _ in 0..3000 {
            let mut data = sample.to_vec();
            for _ in 0..rng.u8(1..3) {
                let (at, from) = (rng.usize(..data.len() - 2), rng.usize(..sample.len() - 2));
                let new = if rng.u8(..4) == 0 { &[rng.u8(..)] } else { &sample[from..from + rng.usize(..3)] };
                data.splice(at..at + rng.usize(..3), new.iter().copied());
            }
            check(&data);
        }
    };
    damage(
        r#"{"a":[-0,1.5e+30,18446744073709551615],"é\n\ud83d\ude00": [{},null,true],"a":[0.1]}"#.as_bytes(),
        check::text,
    );
    damage(CBOR, check::cbor);
    damage(r#"$..['a',"é\\"][-9:9:2].*[0,-1]"#.as_bytes(), check::path);
    damage(br#"$..[?(@.a[*]>=1.5||(@=~"x+"&&@=~$.b.a))]"#, check::path);
}

#[test]
fn paths_have_limits() {
    let deep = json(&("[".repeat(127) + &"]".repeat(127)));
    for (path, error) in [
        (format!("$.{}", "a".repeat(1 << 20)), PathError::TooLong),
        (format!("$[?{}", "(".repeat(100_000)), PathError::TooDeep),
        (format!("${}", "[?@".repeat(100_000)), PathError::TooDeep),
        ("$[?@=~'(a{1000}){1000}']".into(), PathError::RegexTooLarge),
        (format!("$[?@=~'{}']", "(a)".repeat(65)), PathError::RegexTooLarge),
        (format!("${}", "..*".repeat(9)), PathError::TooCostly),
        (format!("${}.x", "[0,0]".repeat(60)), PathError::TooCostly),
    ] {
        let budget = &mut Budget::of(&deep);
        // Most of it, to save time.
        budget.spend(4_900_000).unwrap();
        assert_eq!(
            Path::parse(path.as_bytes()).and_then(|path| path.visit(&deep, budget, |_, _| true)),
            Err(error)
        );
    }
}

/// The limits allow a join of 1,000 values with 1,500, and one pass of an ordinary regular expression over 100 KB.
#[test]
fn ordinary_filters_stay_within_the_limits() {
    let numbers = |range: std::ops::Range<u32>| Vec::from_iter(range);
    let strings = vec!["lorem ipsum ".repeat(80); 1000];
    for (document, path) in [
        (serde_json::json!([numbers(0..1000), numbers(999..2500)]), "$[1][?(@==$[0][*])]"),
        (serde_json::json!([strings, ["ann@example"]]), "$.*[?(@=~'^[a-z]{1,255}@')]"),
    ] {
        let (document, path) = (json(&document.to_string()), Path::parse(path.as_bytes()).unwrap());
        assert_eq!(path.select(&document, &mut Budget::of(&document)).map(|matches| matches.len()), Ok(1));
    }
}

#[test]
fn the_parser_knows_the_printed_length_of_numbers_and_escapes() {
    let rng = &mut Rng::with_seed(1);
    for _ in 0..5000 {
        let [whole, fraction] = [rng.u32(..20), rng.u32(..18)].map(|digits| rng.u64(..10_u64.pow(digits)));
        let (sign, zeros) = (["", "-"][rng.usize(..2)], "0".repeat(rng.usize(..7)));
        let exponent = ["", "", "", "e1"][rng.usize(..4)];
        check::text(format!("[{sign}{whole}.{zeros}{fraction}{exponent},{sign}{whole}]").as_bytes());
    }
    (0..0x100).for_each(|unit| check::text(format!(r#"["a\u{unit:04x}\/b"]"#).as_bytes()));
}

#[test]
fn single_changes_work_at_the_edges_of_blocks() {
    let (long, many) = (format!("{:?}", "x".repeat(4000)), format!("[{}]", ["1"; 600].join(",")));
    for (old, len) in [("1", 1), ("0.5", 503), ("300", 504), ("0.1", 505), (&long, 2), (&long, 5)] {
        let array = |elements: &[&str]| json(&format!("[{}]", elements.join(",")));
        let before = array(&vec![old; len]);
        for (new, at) in
            ["-1", "0.5", &long, &many].into_iter().flat_map(|new| [0, len - 1, len].map(|at| (new, at)))
        {
            let mut elements = vec![old; len];
            elements.insert(at, new);
            let after = before.root().with_elements(at, &[json(new)]);
            assert!(
                after == array(&elements) && after.root().without([at]) == before,
                "{new:.9} at {at} of {len}"
            );
        }
    }
}

#[test]
fn the_deepest_document_fits_a_small_stack() {
    let run = || {
        let nested =
            |depth| format!(r#"{}"{}"{}"#, r#"{"a":"#.repeat(depth), "x".repeat(9000), "}".repeat(depth));
        assert!(
            Json::parse(nested(129).as_bytes()).is_err() && Json::parse_argument(&nested(128), None).is_err()
        );
        let document = json(&nested(128));
        let mut draft = Draft::new(document.root().merged(document.root()));
        draft.at(&[0; 128]);
        let mut same = draft.finish();
        defragment(&mut same);
        assert!(same.root().equals(document.root()) && same.root().depth() == 128);
        let path = Path::parse(format!("${}{}", "[?@".repeat(32), "]".repeat(32)).as_bytes()).unwrap();
        assert_eq!(path.select(&document, &mut Budget::of(&document)).unwrap().len(), 1);
    };
    std::thread::Builder::new().stack_size(512 << 10).spawn(run).unwrap().join().unwrap();
}

#[test]
fn many_linear_paths_share_the_visits_of_their_document() {
    let document = json(&format!("[{:?}]", "x".repeat(500_000)));
    let (path, budget) = (Path::parse(b"$[*]").unwrap(), &mut Budget::of(&document));
    for _ in 0..17 {
        assert_eq!(path.select(&document, budget).map(|matches| matches.len()), Ok(1));
    }
    assert_eq!(budget.spend(28_000_000), Ok(()));
    assert_eq!(budget.spend(5_000_000), Err(PathError::TooCostly));
}

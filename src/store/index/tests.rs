use super::check::{SCHEMA, check_search, hash_entry};
use super::query::{Context, Query};
use super::*;
use crate::db::{Db, Visit};
use crate::entry::{Extras, Payload, ValueRef};
use crate::hasher::hash;
use crate::types::Limits;
use crate::value::Object;

fn schema(words: &str) -> Arc<Schema> {
    Arc::new(Schema::parse(b"i", words.split(' ').map(Vec::from).collect()).unwrap())
}

fn parse(schema: &Schema, text: &str, vector: &[u8]) -> Result<Query, String> {
    let context = Context { dialect: 2, parameters: [(&b"p"[..], vector)].into(), ..Context::default() };
    Query::parse(schema, text.as_bytes(), &context)
}

/// The keys that match, and the number of documents that were tried.
fn search(index: &Index, text: &str, due_ms: i64) -> (BTreeSet<Vec<u8>>, usize) {
    let (filter, budget) = (parse(index.schema(), text, b"").unwrap().filter, &mut Budget::slice());
    let mut cursor = Cursor::new(index, &filter, budget);
    let tried = cursor.left.len();
    (
        (0..tried)
            .filter_map(|_| Some(cursor.try_next(index, &filter, due_ms, budget)?.1.key.to_vec()))
            .collect(),
        tried,
    )
}

#[test]
fn an_index_has_what_the_entries_have_after_any_changes() {
    let (mut db, mut rng, schema) =
        (Db::default(), fastrand::Rng::with_seed(1), schema("PREFIX 3 1 2 12 SCHEMA g TAG"));
    // It takes the first position, and leaves it again.
    let other = Arc::new(Schema::parse(b"a", ["SCHEMA", "g", "TEXT"].map(Vec::from).into()).unwrap());
    let both = [Schemas::new(vec![Arc::clone(&schema)]), Schemas::new(vec![Arc::clone(&schema), other])];
    let mut matches = 0;
    for now_ms in 1..30_000 {
        let key = rng.u16(..400).to_string().into_bytes();
        let (h, tag) = (hash(&key), [b'a' + rng.u8(..20)]);
        let soon_ms = rng.bool().then(|| now_ms + rng.i64(1..500));
        let (schemas, budget) = (&both[now_ms as usize / 500 % 2], &mut Budget::slice());
        match rng.u16(..200) {
            0..60 => drop(db.insert(hash_entry(&key, &[("g", &tag), ("other", b"")]), now_ms)),
            60..70 => drop(db.put(h, &key, Payload::text(&tag), Extras::default(), |_| 0, now_ms)),
            70..90 => drop(db.remove(h, &key)),
            90..120 => {
                _ = db.set_extras(h, &key, Extras { expires_at: soon_ms, ..Extras::default() }, now_ms)
            }
            120..180 => {
                let Some(object) = db.find_mut(h, &key).and_then(Entry::object_mut) else { continue };
                let before = object.field_expiry();
                let Object::Hash(fields) = object else { continue };
                fields.set(b"g", &tag, Limits::default().hash);
                fields.set_expiry(b"g", soon_ms.map(|at_ms| at_ms as u64));
                db.index_fields(h, before, soon_ms, now_ms);
            }
            180 => drop(db.expire_due(now_ms, 10, drop)),
            181 => drop(db.defragment(&mut Visit::default(), &mut Mover::new(|_| true))),
            // A scan that has only begun meets the changes that follow.
            182 => {
                drop((db.follow_schemas(None, budget), db.follow_schemas(Some(schemas), budget)));
                _ = db.build_indexes(now_ms, Room::ANY, budget);
            }
            _ => {
                drop(db.follow_schemas(Some(schemas), budget));
                while db.update_index(&schema, now_ms, Room::ANY, &mut Budget::slice()).is_err() {}
                let has_tag = |entry: &&Entry| {
                    let ValueRef::Object(Object::Hash(fields)) = entry.value() else { return false };
                    entry.next_expiry().is_none_or(|at_ms| at_ms > now_ms)
                        && fields.get(b"g").is_some_and(|own| own.eq_bytes(&tag))
                };
                let expected = db
                    .iter()
                    .filter(has_tag)
                    .map(|entry| entry.key().to_vec())
                    .filter(|key| b"12".contains(&key[0]));
                let found = db
                    .search_index(&schema)
                    .map(|index| search(index, &format!("@g:{{{}}}", tag[0] as char), now_ms).0);
                let indexes = schemas.all().into_iter().filter_map(|schema| db.search_index(schema));
                assert_eq!(db.search_bytes(), indexes.map(Index::bytes).sum::<usize>());
                matches += found.as_ref().map_or(0, BTreeSet::len);
                assert_eq!(found.unwrap_or_default(), expected.collect(), "at {now_ms}");
            }
        }
    }
    assert!(matches > 5000, "{matches}");
}

#[test]
fn a_hash_ends_with_its_last_field_although_none_is_indexed() {
    let (mut db, schema, mut entry) =
        (Db::default(), schema("SCHEMA g TAG"), hash_entry(b"k", &[("a", b""), ("b", b"")]));
    let Some(Object::Hash(fields)) = entry.object_mut() else { unreachable!() };
    fields.set_expiry(b"a", Some(10));
    fields.set_expiry(b"b", Some(20));
    drop(db.follow_schemas(Some(&Schemas::new(vec![Arc::clone(&schema)])), &mut Budget::slice()));
    db.insert(entry, 0);
    let documents = [5, 15, 25].map(|now_ms| {
        db.update_index(&schema, now_ms, Room::ANY, &mut Budget::slice()).unwrap();
        db.search_index(&schema).map_or(0, Index::len)
    });
    assert_eq!(documents, [1, 1, 0]);
}

#[test]
fn only_the_documents_of_the_rarest_condition_are_tried() {
    let mut index = Index::new(&schema(SCHEMA));
    let keys = Vec::from_iter((0..5000).map(|n| n.to_string().into_bytes()));
    for (n, key) in keys.iter().enumerate() {
        let text = format!("all,a_long_common_start_{},w{n}", n % 1000).into_bytes();
        index.put(hash(key), &hash_entry(key, &[("g", &text), ("t", &text), ("n", key)]), 0);
    }
    for (query, found, tried) in [
        ("@g:{a_long_common_start_7}", 5, 5),
        ("@g:{all} @g:{a_long_common_start_7} -@n:[7 7]", 4, 5),
        ("all (@n:[10 (20] | w499*)", 21, 21),
        ("\"all a_long_common_start_7\"", 5, 5),
        ("@g:{none} all", 0, 0),
        ("-w1", 4999, 5000),
    ] {
        let (keys, count) = search(&index, query, 0);
        assert_eq!((keys.len(), count), (found, tried), "{query}");
    }
    let (found, tried) = search(&index, "@g:{a_long_common_start_777*}", 0);
    assert!(found.len() == 5 && tried <= 50, "{tried}");
    assert!(!index.is_sparse());
    keys.iter().for_each(|key| index.remove(hash(key), key));
    assert!(index.is_sparse() && index.postings() == 0 && index.key_bytes == 0);
}

#[test]
fn distances_are_those_of_the_plain_formulas_and_no_near_vector_is_missed() {
    let mut rng = fastrand::Rng::with_seed(2);
    for (metric, dimensions) in
        ["L2", "IP", "COSINE"].into_iter().flat_map(|metric| [1, 3, 33, 384].map(|count| (metric, count)))
    {
        let mut index = Index::new(&schema(&format!(
            "SCHEMA v VECTOR FLAT 6 TYPE FLOAT32 DIM {dimensions} DISTANCE_METRIC {metric}"
        )));
        for round in 0..200 {
            // Vectors of any size, some with one large element, and some nearly equal.
            let (scale, power) = (10f32.powi(rng.i32(-8..8)), [1, 9][round % 2]);
            let mut random = || (rng.f32() * 2.0 - 1.0).powi(power) * scale + scale / 1e3;
            let a = Vec::from_iter((0..dimensions).map(|_| random()));
            let b =
                Vec::from_iter(a.iter().map(|x| if round % 3 == 0 { x + random() / 1e3 } else { random() }));
            let blob = |vector: &[f32]| Vec::from_iter(vector.iter().flat_map(|x| x.to_le_bytes()));
            let sum = |term: fn(f64, f64) -> f64| {
                a.iter().zip(&b).map(|(x, y)| term((*x).into(), (*y).into())).sum::<f64>()
            };
            let lengths = (sum(|x, _| x * x) * sum(|_, y| y * y)).sqrt();
            let (expected, size) = match metric {
                "L2" => (sum(|x, y| (x - y) * (x - y)), 0.0),
                "IP" => (1.0 - sum(|x, y| x * y), lengths),
                _ => (1.0 - sum(|x, y| x * y) / lengths, 1.0),
            };
            index.put(0, &hash_entry(b"k", &[("v", &blob(&a))]), 0);
            let (_, target) = parse(index.schema(), "*=>[KNN 1 @v $p]", &blob(&b)).unwrap().nearest.unwrap();
            let up_to = |most| target.distance_up_to(&index, 0, most, &mut Budget::slice());
            let found = up_to(f64::INFINITY).unwrap();
            assert!(
                (found - expected).abs() <= (expected.abs() + size) * 1e-5,
                "{metric} {dimensions}: {found}, {expected}"
            );
            assert_eq!(
                (up_to(found), up_to(found.next_down())),
                (Some(found), None),
                "{metric} {dimensions}"
            );
        }
    }
}

#[test]
fn any_query_and_any_schema_is_read_or_refused() {
    // A plus stands for a space.
    const OF_QUERIES: &str = r#"a1 b2 a* *1 longer_than_eight2 longer_than* "a1+b1" " ' w'a?' the ( ) (a1|b3) | - * @t: @g:{ } 3
        @g:{a1\+b1} @n:[ ] -inf @n:[2+9] @n<4 $p \ é % => =>[KNN+2+@v+$p] @v:[VECTOR_RANGE+9+$p] =>{$yield_distance_as:d}
        ismissing(@g) @x: @t|g: + + + ~ sock socks =>{$weight:2} @p:[ @p:[0+5+900+km] mi"#;
    const OF_SCHEMAS: &str = "t g n v $.t AS TEXT TAG NUMERIC GEO WEIGHT NOSTEM VECTOR FLAT 0 2 SORTABLE NOINDEX SEPARATOR , CASESENSITIVE INDEXEMPTY ON JSON";
    let mut rng = fastrand::Rng::with_seed(3);
    let mut draw = |pieces: &'static str| {
        let all = Vec::from_iter(pieces.split_whitespace());
        Vec::from_iter((0..rng.u8(1..6)).map(|_| all[rng.usize(..all.len())]))
    };
    for round in 0..1500 {
        let query = draw(OF_QUERIES).concat().replace('+', " ");
        let schema =
            if round % 4 == 0 { format!("SCHEMA t {}", draw(OF_SCHEMAS).join(" ")) } else { SCHEMA.into() };
        check_search(format!("{query}\n{schema}").as_bytes());
    }
}

#[test]
fn queries_beyond_the_limits_are_refused() {
    let refusal = |text: String| parse(&schema(SCHEMA), &text, &[b'x'; 1000]).err().unwrap_or_default();
    assert_eq!(refusal(format!("{}x{}", "(".repeat(127), ")".repeat(127))), "");
    for nested in ["(", "-", "@t:"] {
        assert!(refusal(nested.repeat(10_000)).contains("nested too deeply"));
    }
    assert!(
        refusal("x".repeat(2 << 20)).contains("too long") && refusal("$p ".repeat(2000)).contains("too long")
    );
}

#[test]
fn a_stored_definition_opens_although_a_new_one_would_be_refused() {
    let fields = String::from_iter((0..24).map(|n| format!(" $.{} AS f{n} TAG", "a".repeat(60_000))));
    let words: Vec<Vec<u8>> = format!("ON JSON SCHEMA{fields}").split(' ').map(Vec::from).collect();
    let budget = &mut crate::types::json::Budget::of_read();
    assert!(Schema::parse_within(b"i", words.clone(), budget).is_err());
    assert_eq!(Schema::parse(b"i", words).unwrap().fields.len(), 24);
}

/// Without a ceiling, a document whose path lacks memory would be tried again without end.
#[test]
fn no_room_is_ample_for_more_than_the_process_has() {
    assert!(Room::ANY.is_ample_for(1000) && !Room::ANY.is_ample_for(1 << 50));
}

#[test]
fn the_cells_of_a_circle_have_all_positions_in_it() {
    let rng = &mut fastrand::Rng::with_seed(4);
    // Many lie on the date line.
    let mut position =
        || format!("{} {}", (rng.f64() * 400.0 - 200.0).clamp(-180.0, 180.0), rng.f64() * 170.0 - 85.0);
    let mut index = Index::new(&schema(SCHEMA));
    for key in (0..1000u16).map(u16::to_le_bytes) {
        index.put(hash(&key), &hash_entry(&key, &[("p", position().as_bytes())]), 0);
    }
    for round in 0..1000 {
        let query = format!("@p:[{} {} km]", position(), 200.0 * 1.004f64.powi(round));
        // A negation has no use for postings.
        assert_eq!(search(&index, &query, 0).0, search(&index, &format!("--{query}"), 0).0, "{query}");
    }
    assert!(search(&index, "@p:[10 50 300 km]", 0).1 < 100);
}

#[test]
fn any_word_has_a_stem_or_none_in_each_language() {
    let rng = &mut fastrand::Rng::with_seed(5);
    for language in
        language::LANGUAGES.iter().filter_map(|(name, _)| language::Language::parse(name.as_bytes(), "").ok())
    {
        language.stem("αντιθετε".as_bytes());
        for letters in
            ["aeiouysntgdlmr'", "aeäßéıüğşãõțøsnl", "аеиойявстьн", "αεοςσηνμάιτ", "الونيةـَفكه", "கள்உுவைிதனம"]
        {
            let letters = Vec::from_iter(letters.chars().chain(['😀']));
            for _ in 0..300 {
                let word = String::from_iter((0..rng.u8(..12)).map(|_| letters[rng.usize(..letters.len())]));
                assert!(language.stem(word.as_bytes()).is_none_or(|stem| !stem.contains('\0')), "{word}");
            }
        }
    }
}

/// If the need left out the earlier slices, the document would seem to fit, and be tried without end.
#[test]
fn a_text_whose_stems_do_not_fit_needs_all_that_it_has_taken() {
    let text = "socks ".repeat(100_000).into_bytes();
    let (mut index, entry) = (Index::new(&schema(SCHEMA)), hash_entry(b"k", &[("t", &text)]));
    let draft = &mut Draft::new(0, Room { free: text.len(), ..Room::ANY }, 1);
    let end = std::iter::repeat_with(|| index.go_on(0, &entry, draft, &mut Budget::slice()))
        .find(|end| *end != Err(Unfinished::Paused));
    assert!(matches!(end, Some(Err(Unfinished::Needs(bytes))) if bytes > 2 * text.len()), "{end:?}");
}

//! Runs every command that has keys, and looks for costs that grow with the size of a value or the length of a pipeline.
//!
//! `sweep/examples.txt` has the requests. A table that doubles or a buffer that is renewed only adds to a count, so a
//! count that is too high is taken again, and the least one holds.

mod contender;
mod example;
mod findings;
mod mended;
mod scene;
mod shape;
mod stage;
mod times;
mod values;

use std::collections::BTreeSet;

use shoal::internals::engine::table;
use shoal::internals::engine::table::command::flag;
use shoal::internals::engine::table::spec::Usage;

use super::Traffic;
use example::Example;
use findings::Findings;
use shape::Shape;
use stage::{Cost, Layout, Stage};

/// How much more a request may send and allocate for a large value than for a small one. A stream is read in nodes
/// of 4 KB, a full HyperLogLog has 12 KB, and all other large values have over 100 KB.
const SPARE_BYTES: u64 = 10 << 10;
const SPARE_MESSAGES: u64 = 16;
const SPARE_ALLOCATED: u64 = 80 << 10;
/// The requests in a short and in a long pipeline, and how many more round trips the long one may take.
const LENGTHS: [usize; 2] = [6, 30];
const SPARE_ROUND_TRIPS: u64 = 10;
/// How often a count is taken at most. Only one that is too high is taken again.
const ATTEMPTS: usize = 20;

/// The elements of a large value, and the types that `@any` stands for, in `make test`.
const QUICK_ELEMENTS: usize = 3000;
const QUICK_TYPES: &[&str] = &["string", "hash"];

#[test]
fn every_command_with_keys_has_an_example_that_works() {
    let (mut stage, mut covered, mut wrong) = (Stage::start(1, QUICK_ELEMENTS), BTreeSet::new(), Vec::new());
    for example in example::all(QUICK_TYPES) {
        match (stage.changes_data(&example), example.command()) {
            (Err(why), _) => wrong.push(format!("{}: {why}", example.title(&[]))),
            (Ok(changes), Some(command)) if changes || !command.flags.has(flag::WRITE) => {
                covered.insert(command.name);
            }
            (Ok(_), _) => {}
        }
    }
    for command in table::all().map(|row| row.command).filter(|command| !covered.contains(command.name)) {
        if command.keys.iter().any(|spec| !spec.usage.contains(&Usage::NotKey)) {
            wrong.push(format!("{} needs an example; a write must change something", command.name));
        }
    }
    assert!(wrong.is_empty(), "see tests/it/costs/sweep/examples.txt:\n{}", wrong.join("\n"));
}

#[test]
fn no_cost_grows_with_the_value_on_one_node() {
    let (mut stage, mut findings) = (Stage::start(1, QUICK_ELEMENTS), Findings::new());
    sweep_values(&mut stage, QUICK_TYPES, &[Layout::OneNode], &Shape::PLAIN, &mut findings);
    findings.assert_all_are_listed();
}

fn sweep_values(
    stage: &mut Stage,
    types: &[&str],
    layouts: &[Layout],
    shapes: &[Shape],
    findings: &mut Findings,
) {
    for example in example::chosen(types) {
        for large in example.turns() {
            for &layout in
                layouts.iter().filter(|layout| **layout != Layout::OneSlot || example.keys.len() > 1)
            {
                stage.begin(&example);
                for &shape in shapes.iter().filter(|shape| shape.suits(&example)) {
                    let case = format!("{layout:?} {shape:?} {}", example.title(&large));
                    let run = |is_large| stage.run_one(&example, layout, shape, &large, is_large);
                    compare(&case, findings, run, growth_with_value);
                }
            }
        }
    }
}

fn sweep_pipelines(ways: &[(Layout, Shape)]) {
    let (mut stage, mut findings) = (Stage::start(3, QUICK_ELEMENTS), Findings::new());
    let differs = |example: &Example, layout: Layout| layout == Layout::OneSlot || example.keys.len() > 1;
    for example in example::chosen(&["string"]) {
        stage.begin(&example);
        for &(layout, shape) in ways.iter().filter(|way| differs(&example, way.0) && way.1.suits(&example)) {
            let case = format!("{layout:?} {shape:?} {}", example.title(&[]));
            let run = |is_long: bool| stage.run_many(&example, layout, shape, LENGTHS[usize::from(is_long)]);
            compare(&case, &mut findings, run, |short, long| {
                vec![("round-trips", long.traffic.round_trips, short.traffic.round_trips + SPARE_ROUND_TRIPS)]
            });
        }
    }
    findings.assert_all_are_listed();
}

/// The name of a count, its value, and its limit.
type Count = (&'static str, u64, u64);

fn growth_with_value(small: &Cost, large: &Cost) -> Vec<Count> {
    // A request goes to the primary and the replica, and a reply comes from the primary. Redis, too, has work with these bytes.
    let carried = |cost: &Cost| 2 * cost.request_bytes + cost.reply_bytes;
    let (more, small, large) = (carried(large).saturating_sub(carried(small)), small.traffic, large.traffic);
    vec![
        ("bytes", large.bytes, small.bytes + more + more / 4 + SPARE_BYTES),
        ("messages", large.messages, small.messages + SPARE_MESSAGES),
        // Buffers double, and Lua makes a value of each element.
        ("allocated", large.allocated, small.allocated + 32 * more + SPARE_ALLOCATED),
    ]
}

/// Runs a case small and large, and notes the `counts` that exceed their limits in every attempt.
fn compare(
    case: &str,
    findings: &mut Findings,
    mut run: impl FnMut(bool) -> Result<Cost, String>,
    counts: impl Fn(&Cost, &Cost) -> Vec<Count>,
) {
    let mut take = || -> Result<Vec<Count>, String> {
        let large = run(true)?;
        // Most cases would pass even if the small one cost nothing.
        let is_cheap =
            counts(&Cost { traffic: Traffic::default(), ..large }, &large).iter().all(|it| it.1 <= it.2);
        Ok(if is_cheap { Vec::new() } else { counts(&run(false)?, &large) })
    };
    let mut excess: Vec<Count> = Vec::new();
    for attempt in 0..ATTEMPTS {
        let now = match take() {
            Ok(now) => now,
            Err(why) => return findings.note(&format!("error {case}"), &why),
        };
        let stays =
            |count: &Count| count.1 > count.2 && (attempt == 0 || excess.iter().any(|it| it.0 == count.0));
        excess = now.into_iter().filter(stays).collect();
        if excess.iter().all(|(name, ..)| findings.is_listed(&format!("{name} {case}"))) {
            break;
        }
    }
    for (name, value, limit) in excess {
        findings.note(&format!("{name} {case}"), &format!("{value}, limit {limit}"));
    }
}

/// The lines of a file in `sweep/`, without its comments. It is read when the test runs, so an edit needs no build.
fn lines_of(name: &str) -> Vec<String> {
    let text =
        std::fs::read_to_string(format!("tests/it/costs/sweep/{name}")).expect("run in the package's root");
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(String::from).collect()
}

mod long {
    use super::*;

    #[test]
    fn no_cost_grows_with_the_value_on_three_nodes() {
        let (mut stage, mut findings) = (Stage::start(3, QUICK_ELEMENTS), Findings::new());
        let shapes = [Shape::Pipeline, Shape::WideMulti, Shape::Script];
        sweep_values(&mut stage, QUICK_TYPES, &[Layout::Apart], &shapes, &mut findings);
        findings.assert_all_are_listed();
    }

    #[test]
    fn no_cost_grows_with_a_value_of_any_type_wherever_it_lies() {
        let (shapes, mut findings) = ([Shape::PLAIN, Shape::OTHERS].concat(), Findings::new());
        let in_cluster = [Layout::Apart, Layout::AtLarge, Layout::OneSlot];
        for (nodes, layouts) in [(1, &[Layout::OneNode][..]), (3, &in_cluster[..])] {
            let mut stage = Stage::start(nodes, 2 * QUICK_ELEMENTS);
            sweep_values(&mut stage, values::TYPES, layouts, &shapes, &mut findings);
        }
        findings.assert_all_are_listed();
    }

    #[test]
    fn pipelines_take_a_few_round_trips() {
        sweep_pipelines(&[(Layout::OneSlot, Shape::Pipeline)]);
    }

    #[test]
    fn pipelines_of_any_shape_take_a_few_round_trips() {
        let in_one_slot = Shape::PLAIN.map(|shape| (Layout::OneSlot, shape));
        sweep_pipelines(&[&in_one_slot[..], &[(Layout::Apart, Shape::Alone)]].concat());
    }
}

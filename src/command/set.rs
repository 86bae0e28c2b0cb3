//! Set commands. Operations on several sets are in [`algebra`].

pub(crate) mod algebra;

use crate::config::{id, notify};
use crate::engine::encoding::set_limits;
use crate::engine::error::{self, CmdError};
use crate::engine::table::command::{Command, Cx, Flags, Group, Spread, command, flag, flags};
use crate::engine::table::facts::{Edit, Fact};
use crate::engine::table::inspect::Inspect;
use crate::engine::table::shape::ReplyShape;
use crate::engine::table::spec;
use crate::engine::{parse, reply, scan};
use crate::state::keyspace::lazyfree::Garbage;
use crate::store::partial::Part;
use crate::store::types::set::{Set, SetLimits};
use crate::store::value::Stored;
use shoal_protocol::resp::{Args, Output};

const READ: Flags = flags([flag::READONLY, flag::FAST]);
const SLOW_READ: Flags = flag::READONLY;
const ADD: Flags = flags([flag::WRITE, flag::DENYOOM, flag::FAST]);
const REMOVE: Flags = flags([flag::WRITE, flag::FAST]);

const ORDERLESS: &[&str] = &["nondeterministic_output_order"];
const RANDOM: &[&str] = &["nondeterministic_output"];

const MOVES: Inspect = Inspect::using(|args, _| Part::member(&args[3]));

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    command("sadd", -3, Group::Set, sadd).edits(Edit::Members)
        .flags(ADD)
        .keys(spec::INSERT)
        .complexity("O(N)")
        .history(&[("2.4.0", "Accepts multiple `member` arguments.")])
        .doc(
            "1.0.0",
            "key member [member ...]",
            "Adds one or more members to a set. Creates the key if it doesn't exist.",
        ),
    command("scard", 2, Group::Set, scard).flags(READ).keys(spec::READ_META).doc(
        "1.0.0",
        "key",
        "Returns the number of members in a set.",
    ),
    command("sismember", 3, Group::Set, sismember).flags(READ).keys(spec::READ_META).doc(
        "1.0.0",
        "key member",
        "Determines whether a member belongs to a set.",
    ),
    command("smembers", 2, Group::Set, smembers).in_resp3(&ReplyShape::Set)
        .flags(SLOW_READ)
        .keys(spec::READ)
        .tips(ORDERLESS)
        .complexity("O(N)")
        .doc("1.0.0", "key", "Returns all members of a set."),
    command("smismember", -3, Group::Set, smismember).flags(READ).keys(spec::READ).complexity("O(N)").doc(
        "6.2.0",
        "key member [member ...]",
        "Determines whether multiple members belong to a set.",
    ),
    command("smove", 4, Group::Set, smove).fact(Fact::MayGrow).edits(Edit::Members).inspect(&MOVES).spread(Spread::Together).flags(REMOVE).keys(spec::MOVE).doc(
        "1.0.0",
        "source destination member",
        "Moves a member from one set to another.",
    ),
    command("spop", -2, Group::Set, spop).in_resp3(&ReplyShape::Set).edits(Edit::Drawn)
        .flags(REMOVE.or(flag::BY_RESULT))
        .keys(spec::ACCESS_DELETE)
        .tips(RANDOM)
        .complexity("O(N)")
        .history(&[("3.2.0", "Added the `count` argument.")])
        .doc(
            "1.0.0",
            "key [count]",
            "Returns one or more random members from a set after removing them. Deletes the set if the last member was popped.",
        ),
    command("srandmember", -2, Group::Set, srandmember)
        .flags(SLOW_READ)
        .keys(spec::READ)
        .tips(RANDOM)
        .complexity("O(N)")
        .history(&[("2.6.0", "Added the optional `count` argument.")])
        .doc("1.0.0", "key [count]", "Get one or multiple random members from a set."),
    command("srem", -3, Group::Set, srem).edits(Edit::Members)
        .flags(REMOVE)
        .keys(spec::DELETE)
        .complexity("O(N)")
        .history(&[("2.4.0", "Accepts multiple `member` arguments.")])
        .doc(
            "1.0.0",
            "key member [member ...]",
            "Removes one or more members from a set. Deletes the set if the last member was removed.",
        ),
    command("sscan", -3, Group::Set, sscan).fact(Fact::ScansKey)
        .flags(SLOW_READ)
        .keys(spec::READ)
        .tips(RANDOM)
        .complexity("O(1) for each call")
        .doc("2.8.0", "key cursor [MATCH pattern] [COUNT count]", "Iterates over members of a set."),
];

/// Replies with all members.
pub(crate) fn reply_all(out: &mut Output, set: &Set) {
    out.set(set.len());
    set.iter().for_each(|member| reply::element(out, member));
}

// Single members.

/// SADD key member [member ...]
fn sadd(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (key, count, limits) = (&args[1], args.len() - 2, set_limits(cx.state));
    let set = cx.keys.create_with(key, || Set::for_members(&args[2], count, limits))?;
    set.expect_members(count, limits);
    let added = args.from(2).iter().filter(|&member| set.add(member, limits)).count();
    if added > 0 {
        cx.keys.modified(notify::SET, "sadd", key);
    }
    cx.out.int(added as i64);
    Ok(())
}

/// SREM key member [member ...]
fn srem(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let key = &args[1];
    let Some(set) = cx.keys.update_as::<Set>(key)? else {
        cx.out.int(0);
        return Ok(());
    };
    let removed = args.from(2).iter().filter(|&member| set.remove(member)).count();
    let empty = set.is_empty();
    if removed > 0 {
        cx.keys.modified(notify::SET, "srem", key);
        cx.keys.remove_if_emptied(key, empty);
    }
    cx.out.int(removed as i64);
    Ok(())
}

/// SMOVE source destination member
fn smove(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (source, destination, member) = (&args[1], &args[2], &args[3]);
    let limits = set_limits(cx.state);
    if !cx.keys.exists(source) {
        cx.out.int(0);
        return Ok(());
    }
    let found = cx.keys.update_as::<Set>(source)?.is_some_and(|set| set.contains(member));
    cx.keys.update_as::<Set>(destination)?;
    if found && source != destination {
        let set = cx.keys.update_as::<Set>(source)?;
        let empty = set.is_some_and(|set| set.remove(member) && set.is_empty());
        cx.keys.modified(notify::SET, "srem", source);
        cx.keys.remove_if_emptied(source, empty);
        let target = cx.keys.create_with(destination, || Set::for_members(member, 1, limits))?;
        if target.add(member, limits) {
            cx.keys.modified(notify::SET, "sadd", destination);
        }
        if cx.keys.partition_of(source) != cx.keys.partition_of(destination) {
            // Without this, replicas would be sent both sets.
            cx.keys.replay_as([b"srem", source, member].into_iter(), source);
            cx.keys.replay_as([b"sadd", destination, member].into_iter(), destination);
        } else {
            cx.keys.copy_as([b"srem", source, member], source);
            cx.keys.copy_as([b"sadd", destination, member], destination);
        }
    }
    cx.out.int(i64::from(found));
    Ok(())
}

/// SCARD key
fn scard(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let len = cx.keys.read_as::<Set>(&args[1])?.map_or(0, Set::len);
    cx.out.int(len as i64);
    Ok(())
}

/// SISMEMBER key member
fn sismember(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let found = cx.keys.read_as::<Set>(&args[1])?.is_some_and(|set| set.contains(&args[2]));
    cx.out.int(i64::from(found));
    Ok(())
}

/// SMISMEMBER key member [member ...]
fn smismember(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let set = cx.keys.read_as::<Set>(&args[1])?;
    cx.out.array(args.len() - 2);
    for member in args.from(2) {
        cx.out.int(i64::from(set.is_some_and(|set| set.contains(member))));
    }
    Ok(())
}

// All members.

/// SMEMBERS key
fn smembers(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    match cx.keys.read_as::<Set>(&args[1])? {
        Some(set) => reply_all(cx.out, set),
        None => cx.out.set(0),
    }
    Ok(())
}

/// SSCAN key cursor [MATCH pattern] [COUNT count]
fn sscan(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let cursor = scan::cursor(&args[2])?;
    let mut reply = scan::Reply::new(cx.out);
    let Some(set) = cx.keys.read_as::<Set>(&args[1])? else {
        reply.send(cx.out, 0);
        return Ok(());
    };
    let options = scan::Options::parse(args, 3, |_, _| Ok(false))?;
    let next = scan::in_table(cx.state, cursor, |at| {
        set.scan(at, options.count, |member| {
            if options.accepts(member.as_bytes(&mut itoa::Buffer::new())) {
                reply.push(member);
            }
        })
    });
    reply.send(cx.out, next);
    Ok(())
}

// Random members.

/// SRANDMEMBER key [count]
fn srandmember(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let key = &args[1];
    let rng = &mut fastrand::Rng::new();
    let count = match args.len() {
        2 => {
            match cx.keys.read_as::<Set>(key)?.and_then(|set| set.random(rng)) {
                Some(member) => reply::element(cx.out, member),
                None => cx.out.null(),
            }
            return Ok(());
        }
        3 => parse::symmetric(&args[2])?,
        _ => return Err(error::SYNTAX),
    };
    let bound = reply::Bound::of(cx);
    let Some(set) = cx.keys.read_as::<Set>(key)?.filter(|_| count != 0) else {
        cx.out.array(0);
        return Ok(());
    };
    let members = bound.draws(count, set.len())?;
    cx.out.array(members);
    if count < 0 {
        set.random_many(members, rng, |member| {
            reply::element(cx.out, member);
            bound.has_room(cx.out)
        });
    } else {
        set.sample(members, rng, |member| reply::element(cx.out, member));
    }
    bound.end(cx.out)
}

/// SPOP key [count]
fn spop(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let key = &args[1];
    let count = match args.len() {
        2 => None,
        3 => Some(parse::non_negative(&args[2])?),
        _ => return Err(error::SYNTAX),
    };
    let delivery = reply::Delivery::of(cx);
    let grants = cx.keys.grants();
    let Some(set) = cx.keys.update_as::<Set>(key)? else {
        if count.is_some() {
            cx.out.set(0);
        } else {
            cx.out.null();
        }
        return Ok(());
    };
    let rng = &mut fastrand::Rng::new();
    let mut garbage = None;
    // Replicas and upstream receive the removed members if they are fewer than the remaining ones.
    let (is_told, mut taken) = (cx.state.writes_effects() || cx.state.warm.is_on(), Vec::new());
    let mut tell = |member: &[u8]| {
        if is_told {
            taken.push(member.to_vec());
        }
    };
    let empty = match count {
        Some(0) => {
            cx.out.set(0);
            return Ok(());
        }
        Some(count) if count >= set.len() => {
            reply_all(cx.out, set);
            delivery.check(cx.out)?;
            true
        }
        Some(count) => {
            delivery.check_ahead(cx.out, count * (set.weight() / set.len()))?;
            // Each member is copied as it is drawn, for the replicas, and to undo the command.
            let _memory = grants.for_work(3 * count * (size_of::<Vec<u8>>() + set.weight() / set.len()))?;
            garbage = pop_some(cx.out, delivery, set, count, rng, set_limits(cx.state), tell)?;
            false
        }
        None => {
            if let Some(member) = set.random(rng) {
                reply::element(cx.out, member);
                delivery.check(cx.out)?;
                let member = member.to_vec();
                set.remove(&member);
                tell(&member);
            }
            set.is_empty()
        }
    };
    if let Some(old) = garbage {
        let in_thread = cx.state.config.flag(id::LAZYFREE_LAZY_SERVER_DEL);
        cx.keys.dispose(Garbage::Object(old.into_object()), in_thread);
    }
    cx.keys.save_removed_members(key, &taken);
    cx.keys.modified(notify::SET, "spop", key);
    cx.keys.remove_if_emptied(key, empty);
    if !taken.is_empty() {
        let same: Vec<&[u8]> = [b"SREM", key].into_iter().chain(taken.iter().map(Vec::as_slice)).collect();
        cx.keys.replay_as(same.into_iter(), key);
    }
    Ok(())
}

/// If at least this many times as many members are removed as remain, the remaining ones are moved to a new
/// set.
const STAY_BY_GO: usize = 5;

/// Removes `count` members, fewer than the set has, and replies with them. If few members remain, they are
/// moved to a new set, as in Redis, which may have a smaller encoding; the old set is returned for the caller
/// to drop.
fn pop_some(
    out: &mut Output,
    delivery: reply::Delivery,
    set: &mut Set,
    count: usize,
    rng: &mut fastrand::Rng,
    limits: SetLimits,
    mut tell: impl FnMut(&[u8]),
) -> Result<Option<Set>, CmdError> {
    out.set(count);
    let stay = set.len() - count;
    if stay.saturating_mul(STAY_BY_GO) > count {
        let mut members = Vec::with_capacity(count);
        set.sample(count, rng, |member| {
            reply::element(out, member);
            members.push(delivery.check(out).map(|()| member.to_vec()));
        });
        for member in members.into_iter().collect::<Result<Vec<_>, _>>()? {
            set.remove(&member);
            tell(&member);
        }
        return Ok(None);
    }
    let mut kept: Option<Set> = None;
    set.sample(stay, rng, |member| {
        let first = member.as_bytes(&mut itoa::Buffer::new()).to_vec();
        kept.get_or_insert_with(|| Set::for_members(&first, 1, limits)).add(member, limits);
    });
    let kept = kept.unwrap_or_default();
    set.iter().filter(|&member| !kept.contains(member)).for_each(|member| reply::element(out, member));
    delivery.check(out)?;
    Ok(Some(std::mem::replace(set, kept)))
}

//! Faults in a row, aimed at one partition and timed by what the nodes do. Random faults hardly ever line up like this.

use crate::consensus::place;
use crate::history::Call;
use crate::world::{MS, World};
use crate::{checks, clients, faults, network, sockets};
use shoal::internals::cluster::metadata::{Assignment, Change};

/// How long a story waits for a new primary, in ns.
const PATIENCE: u64 = 2500 * MS;

/// A key, and the nodes that hold it when a story begins.
#[derive(Clone, Copy)]
pub struct Cast {
    key: usize,
    pub partition: u8,
    pub primary: usize,
    /// The replica that takes over first, and the last one. With two copies they are the same.
    pub heir: usize,
    last: usize,
    /// Whether the cluster must outlive any two deaths.
    is_sturdy: bool,
}

/// Begins a story that suits the cluster, if there is one; returns whether it did. It ends with [`faults::go_on`].
pub fn tell(w: &mut World) -> bool {
    let map = w.group.last();
    let is_sound = |cast: &Cast| {
        checks::serves(w, cast.primary, cast.partition)
            && w.nodes[cast.heir].alive
            && w.nodes[cast.last].alive
    };
    let casts: Vec<Cast> =
        (0..w.clients.keys.len()).filter_map(|key| cast(w, key)).filter(is_sound).collect();
    // With a third copy, three members are too few to be hint holders, and the first of them is the first to be dismissed.
    let first_hint_holder = map.keepers.keys().next().filter(|_| map.copies == 2 && map.keepers.len() == 3);
    let is_bystander = |cast: &&Cast| {
        first_hint_holder.is_some_and(|node| ![cast.primary, cast.heir].contains(&place(*node)))
    };
    let exposed = casts.iter().find(is_bystander).copied();
    let Some(cast) = w.rng.choice(&casts).copied() else { return false };
    match exposed {
        Some(cast) if w.chance(60) => change_copies(w, cast),
        _ if !w.setting.tells_only_stories && w.chance(25) && hand_over_during_copy(w, cast) => {}
        _ if cast.heir == cast.last && w.chance(50) => hand_over(w, cast),
        _ => lose_primary(w, cast),
    }
    true
}

/// The nodes that hold a key, unless it has no replica.
pub fn cast(w: &World, key: usize) -> Option<Cast> {
    let partition = w.clients.keys[key].partition;
    let assignment = assignment(w, partition);
    let [heir, last] =
        [assignment.replicas().first()?, assignment.replicas().last()?].map(|node| place(*node));
    let map = w.group.last();
    let is_sturdy = map.copies == 3
        && w.group.voters.len() == 5
        && map.keepers.len() == 5
        && checks::is_unsettled(w).is_none();
    Some(Cast { key, partition, primary: place(assignment.primary()?), heir, last, is_sturdy })
}

fn assignment(w: &World, partition: u8) -> &Assignment {
    &w.group.last().partitions[usize::from(partition)]
}

/// A replica falls behind, and its primary dies. So does the next one, if there is another.
fn lose_primary(w: &mut World, cast: Cast) {
    w.note(|| format!("n{} falls behind, and n{} is to die", cast.last, cast.primary));
    network::hold(w, cast.primary, cast.last, cast.partition, 0);
    if w.chance(30) {
        // More than other replicas remember, so that this one needs a full sync.
        let key = format!("{{{}}}:ballast", w.clients.keys[cast.key].name);
        let request = ["SET", &key, &"x".repeat(60_000)].into_iter().collect();
        w.on_node(cast.primary, 0, move |w| sockets::execute(w, cast.primary, 0, request, |_, _| {}));
    }
    write_and_die(w, cast, cast.primary, move |w| {
        if cast.heir == cast.last {
            return end(w);
        }
        let is_sudden = cast.is_sturdy && w.chance(50);
        lose_heir(w, cast, cast.last, is_sudden);
    });
}

/// A partition is handed over, and the new primary dies.
fn hand_over(w: &mut World, cast: Cast) {
    let (epoch, to) = (assignment(w, cast.partition).epoch, Some(w.nodes[cast.heir].id));
    faults::propose(w, &Change::HandOver { partition: cast.partition, epoch, to });
    lose_heir(w, cast, cast.primary, false);
}

/// A partition is handed over while a node that is being given a copy receives nothing, so that a part reaches that node
/// under the next primary. False if all nodes have a copy.
pub fn hand_over_during_copy(w: &mut World, cast: Cast) -> bool {
    let (partition, before) = (cast.partition, assignment(w, cast.partition).clone());
    let Some(node) = w.group.last().serving_nodes().find(|node| !before.involves(*node)) else {
        return false;
    };
    w.note(|| format!("n{} is to get a part of n{} too late", place(node), cast.primary));
    // Enough for the full sync to take several round trips.
    for nth in 0..20 {
        let key = format!("{{{}}}:ballast{nth}", w.clients.keys[cast.key].name);
        let request = ["SET", &key, &"x".repeat(100)].into_iter().collect();
        w.on_node(cast.primary, 0, move |w| sockets::execute(w, cast.primary, 0, request, |_, _| {}));
    }
    network::hold(w, cast.primary, place(node), partition, 1);
    faults::propose(w, &Change::AddCopy { partition, epoch: before.epoch, node });
    w.after(100 * MS, move |w| {
        write(w, cast, cast.primary);
        let to = Some(w.nodes[cast.heir].id);
        w.after(20 * MS, move |w| {
            faults::propose(w, &Change::HandOver { partition, epoch: before.epoch, to })
        });
    });
    w.after(400 * MS, end);
    true
}

/// The next primary dies when only its first few records have reached the replica `behind`. If that `is_sudden`,
/// it has sent the hint holders nothing by then.
fn lose_heir(w: &mut World, cast: Cast, behind: usize, is_sudden: bool) {
    let records = usize::from(is_sudden) + w.rng.usize(..2);
    w.note(|| format!("n{behind} is to get {records} records of n{}, which is to die", cast.heir));
    network::hold(w, cast.heir, behind, cast.partition, records);
    await_heir(w, cast, is_sudden, w.now + PATIENCE);
}

fn await_heir(w: &mut World, cast: Cast, is_sudden: bool, until: u64) {
    if w.now > until || !w.trouble {
        end(w);
    } else if !checks::serves(w, cast.heir, cast.partition) {
        w.after(5 * MS, move |w| await_heir(w, cast, is_sudden, until));
    } else if is_sudden {
        w.after(10 * MS, move |w| {
            faults::kill(w, cast.heir, true);
            end(w);
        });
    } else {
        write_and_die(w, cast, cast.heir, end);
    }
}

/// The number of copies changes while a primary applies no changes of the map. Its replica falls behind, and it dies.
fn change_copies(w: &mut World, cast: Cast) {
    w.note(|| format!("n{} misses a change of the copies, and is to die", cast.primary));
    w.nodes[cast.primary].lags_until = w.now + 1000 * MS;
    faults::propose(w, &Change::Copies(3));
    let wait = w.between_ms(0, 200);
    w.after(wait, move |w| {
        network::hold(w, cast.primary, cast.heir, cast.partition, 0);
        write_and_die(w, cast, cast.primary, end);
    });
}

/// Has clients of node `at` change the key.
pub fn write(w: &mut World, cast: Cast, at: usize) {
    for nth in 0..4 {
        w.after(nth * 3 * MS, move |w| {
            if w.nodes[at].alive {
                clients::ask(w, usize::MAX, at, cast.key, Call::write(w.clients.keys[cast.key].kind));
            }
        });
    }
}

/// [Writes](write), and ends that node when hint holders have had time to stand in.
fn write_and_die(w: &mut World, cast: Cast, at: usize, then: impl FnOnce(&mut World) + 'static) {
    write(w, cast, at);
    let wait = w.between_ms(50, 200);
    w.after(wait, move |w| {
        if w.trouble {
            faults::crash(w, at);
        }
        if w.nodes[at].alive { end(w) } else { then(w) }
    });
}

fn end(w: &mut World) {
    // By then the connections of the dead have broken.
    w.after(40 * MS, |w| {
        network::release(w);
        faults::go_on(w);
    });
}

//! Which operation must precede which, and the search for a cycle.

use std::collections::VecDeque;

/// Why one operation precedes another.
pub type Reason = &'static str;

const REAL_TIME: Reason = "was answered before the start of";

/// The first vertices are operations. The others are instants, through which real time needs few edges.
pub struct Graph {
    operations: usize,
    edges: Vec<Vec<(usize, Reason)>>,
}

impl Graph {
    pub fn new(operations: usize) -> Graph {
        Graph { operations, edges: vec![Vec::new(); operations] }
    }

    /// Notes that `first` precedes `second`, unless they are the same.
    pub fn add(&mut self, first: usize, second: usize, why: Reason) {
        if first != second {
            self.edges[first].push((second, why));
        }
    }

    /// Has each operation precede those that began after its end. `spans` are operations with their start, and their end if
    /// that is known.
    pub fn add_real_time(&mut self, spans: &[(usize, u64, Option<u64>)]) {
        let mut ends: Vec<(u64, usize)> =
            spans.iter().filter_map(|(at, _, end)| Some(((*end)?, *at))).collect();
        ends.sort_unstable();
        let first = self.edges.len();
        self.edges.resize(first + ends.len(), Vec::new());
        for (instant, (_, at)) in (first..).zip(&ends) {
            self.add(*at, instant, REAL_TIME);
            self.add(first.max(instant - 1), instant, REAL_TIME);
        }
        for (at, start, _) in spans {
            if let passed @ 1.. = ends.partition_point(|(end, _)| end < start) {
                self.add(first + passed - 1, *at, REAL_TIME);
            }
        }
    }

    /// A short cycle, if there is any: operations, each with why it precedes the next.
    pub fn cycle(&self) -> Option<Vec<(usize, Reason)>> {
        // A breadth-first search in which instants cost nothing finds the way back with the fewest operations.
        let start = self.vertex_on_cycle()?;
        let (mut came_by, mut queue) = (vec![None; self.edges.len()], VecDeque::from([start]));
        while came_by[start].is_none() {
            let from = queue.pop_front().expect("a way leads back");
            for (to, why) in self.edges[from].iter().copied() {
                if came_by[to].is_none() {
                    came_by[to] = Some((from, why));
                    if to < self.operations { queue.push_back(to) } else { queue.push_front(to) }
                }
            }
        }
        let back = std::iter::successors(came_by[start], |(at, _)| came_by[*at].filter(|_| *at != start));
        let mut cycle: Vec<_> = back.filter(|(at, _)| *at < self.operations).collect();
        cycle.reverse();
        Some(cycle)
    }

    /// Searches depth first, without recursion: paths are as long as the history.
    fn vertex_on_cycle(&self) -> Option<usize> {
        let (mut is_seen, mut is_on_path) = (vec![false; self.edges.len()], vec![false; self.edges.len()]);
        for root in 0..self.edges.len() {
            let mut path = Vec::new();
            if !is_seen[root] {
                path.push((root, self.edges[root].iter()));
            }
            while let Some((at, edges)) = path.last_mut() {
                (is_seen[*at], is_on_path[*at]) = (true, true);
                match edges.next() {
                    Some((to, _)) if is_on_path[*to] => return Some(*to),
                    Some((to, _)) if is_seen[*to] => {}
                    Some((to, _)) => path.push((*to, self.edges[*to].iter())),
                    None => {
                        is_on_path[*at] = false;
                        path.pop();
                    }
                }
            }
        }
        None
    }
}

//! Sorts what the sweep finds: into the costs that `allowed.txt` explains, and faults.
//!
//! A finding reads `count layout shape request`, and the large keys are in capitals. A line of that file has the same four
//! parts. Each is a pattern with `*`, or several with `|` between them.

use shoal_testkit::notation::fits;

use super::lines_of;

pub struct Findings {
    allowed: Vec<String>,
    new: usize,
}

impl Findings {
    pub fn new() -> Findings {
        Findings { allowed: lines_of("allowed.txt"), new: 0 }
    }

    pub fn is_listed(&self, finding: &str) -> bool {
        has(&self.allowed, finding)
    }

    pub fn note(&mut self, finding: &str, details: &str) {
        if !self.is_listed(finding) {
            self.new += 1;
            println!("NEW: {finding}: {details}");
        }
    }

    pub fn assert_all_are_listed(&self) {
        assert_eq!(self.new, 0, "costs grow: see the lines that begin with NEW");
    }
}

fn has(list: &[String], finding: &str) -> bool {
    list.iter().any(|line| {
        assert_eq!(line.splitn(4, ' ').count(), 4, "{line}");
        let mut parts = line.splitn(4, ' ').zip(finding.splitn(4, ' '));
        parts.all(|(patterns, part)| {
            patterns.split('|').any(|one| fits(one.trim().as_bytes(), part.as_bytes()))
        })
    })
}

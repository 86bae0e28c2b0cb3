//! Sorts what the sweep finds: into what a command must cost (`inherent.txt`), known faults (`cliffs.txt`), and new ones.
//!
//! A finding reads `count layout shape request`, and the large keys are in capitals. A line of those files has the same four
//! parts. Each is a pattern with `*`, or several with `|` between them.

use shoal_testkit::notation::fits;

use super::lines_of;

pub struct Findings {
    inherent: Vec<String>,
    cliffs: Vec<String>,
    new: usize,
}

impl Findings {
    pub fn new() -> Findings {
        Findings { inherent: lines_of("inherent.txt"), cliffs: lines_of("cliffs.txt"), new: 0 }
    }

    pub fn is_listed(&self, finding: &str) -> bool {
        has(&self.inherent, finding) || has(&self.cliffs, finding)
    }

    pub fn note(&mut self, finding: &str, details: &str) {
        if !has(&self.inherent, finding) {
            let is_new = !has(&self.cliffs, finding);
            self.new += usize::from(is_new);
            println!("{}: {finding}: {details}", if is_new { "NEW" } else { "known" });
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

//! The commands and categories, by the names that access rules use.
//!
//! Invariant: a command's position is its number in the command table, and a container precedes its
//! subcommands.

use hashbrown::HashMap;

/// One command.
#[derive(Clone, Debug)]
pub struct Named {
    /// The name in lower case; that of a subcommand is `container|name`.
    pub(crate) name: &'static str,
    /// The categories it belongs to: one bit each, by position in [`Catalogue::categories`].
    pub(crate) categories: u64,
    /// Whether every user may run it, like AUTH.
    pub(crate) for_all: bool,
    /// The number of its subcommands, which follow it.
    pub(crate) subcommands: usize,
}

/// All commands and categories.
#[derive(Default)]
pub struct Catalogue {
    commands: Vec<Named>,
    by_name: HashMap<&'static str, usize>,
    categories: &'static [&'static str],
}

impl Catalogue {
    /// A catalogue of `commands`, in the order of their numbers, and of at most 64 `categories`.
    pub(crate) fn new(commands: Vec<Named>, categories: &'static [&'static str]) -> Catalogue {
        assert!(categories.len() <= 64, "categories are bits of a number");
        debug_assert!(
            commands.iter().enumerate().all(|(number, named)| {
                commands[number + 1..][..named.subcommands].iter().all(|next| next.subcommands == 0)
            }),
            "subcommands follow their container"
        );
        let by_name = commands.iter().enumerate().map(|(number, named)| (named.name, number)).collect();
        Catalogue { commands, by_name, categories }
    }

    /// The number of commands.
    pub(crate) fn len(&self) -> usize {
        self.commands.len()
    }

    /// The command with this number.
    pub(crate) fn command(&self, number: usize) -> &Named {
        &self.commands[number]
    }

    /// The number of the command called `name`, in any case.
    pub(crate) fn find(&self, name: &str) -> Option<usize> {
        self.by_name.get(&*name.to_ascii_lowercase()).copied()
    }

    /// The bit of the category called `name`, in any case.
    pub(crate) fn category(&self, name: &str) -> Option<u64> {
        let place = self.categories.iter().position(|category| category.eq_ignore_ascii_case(name))?;
        Some(1 << place)
    }

    /// The names of all categories.
    pub(crate) fn categories(&self) -> &'static [&'static str] {
        self.categories
    }

    /// The numbers of the commands in a category.
    pub(crate) fn members(&self, category: u64) -> impl Iterator<Item = usize> {
        let member = move |number: &usize| self.commands[*number].categories & category != 0;
        (0..self.commands.len()).filter(member)
    }

    /// The numbers of a command and its subcommands.
    pub(crate) fn family(&self, number: usize) -> std::ops::RangeInclusive<usize> {
        number..=number + self.commands[number].subcommands
    }
}

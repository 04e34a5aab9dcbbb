//! Plans the steps of the soak test. The kinds of steps are shuffled like a deck of cards, and each
//! round takes some kinds from the top.
//!
//! A seed decides the kinds, targets, delays and durations of each round's steps, but not the exact
//! moments at which they hit. The rounds of the upgrade come first. They use only kinds of steps
//! that trigger no known bug in the released binary.

use std::fmt;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use StepKind::*;

/// The number of machines that the upgrade restarts.
const UPGRADED_MACHINES: usize = 6;

/// The kind of a step, which is an operation or a fault. `README.md` describes each kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum StepKind {
    Upgrade,
    ReplaceMaster,
    ReplaceNode,
    Rollout,
    Push,
    Drain,
    MoveDatabase,
    MoveFiles,
    RotateKey,
    RenewStudent,
    EditSite,
    Backup,
    BackupVolumes,
    Restore,
    PowerCut,
    Blackout,
    Partition,
    SlowLeader,
    SlowMasters,
    SlowBoot,
    Stalls,
    NarrowLink,
    NarrowSnapshot,
    FullMaster,
    FullNode,
    DockerRestart,
    RateLimit,
}

#[rustfmt::skip]
const OPERATIONS: [StepKind; 14] = [
    Upgrade, ReplaceMaster, ReplaceNode, Rollout, Push, Drain, MoveDatabase, MoveFiles, RotateKey,
    RenewStudent, EditSite, Backup, BackupVolumes, Restore,
];
#[rustfmt::skip]
const FAULTS: [StepKind; 13] = [
    PowerCut, Blackout, Partition, SlowLeader, SlowMasters, SlowBoot, Stalls, NarrowLink,
    NarrowSnapshot, FullMaster, FullNode, DockerRestart, RateLimit,
];
/// The kinds of steps that may run in the same round as an upgrade.
const ALLOWED_DURING_UPGRADE: [StepKind; 8] =
    [Rollout, Drain, RenewStudent, EditSite, Backup, PowerCut, Partition, DockerRestart];

impl StepKind {
    fn is_fault(self) -> bool {
        FAULTS.contains(&self)
    }

    /// Returns the parts of the cluster that the step must have for itself, because another step
    /// could undo its work. Two steps that need the same part never run in the same round.
    fn exclusive_resources(self) -> &'static [&'static str] {
        match self {
            Rollout | MoveFiles => &["web"],
            Push | RateLimit => &["visitor"],
            Drain | MoveDatabase => &["cordons"],
            ReplaceNode => &["cordons", "web"],
            RenewStudent => &["student"],
            Stalls => &["student", "cordons", "timing"],
            SlowLeader | SlowMasters | SlowBoot => &["timing"],
            NarrowSnapshot => &["timing", "links"],
            NarrowLink => &["links"],
            // A restore would undo the changes of any other operation, so `conflicts_with` also
            // keeps it apart from all operations.
            Restore => &["visitor", "timing"],
            _ => &[],
        }
    }

    fn conflicts_with(self, other: Self) -> bool {
        let are_operations = !self.is_fault() && !other.is_fault();
        self == other
            || (are_operations && [self, other].contains(&Restore))
            || self
                .exclusive_resources()
                .iter()
                .any(|resource| other.exclusive_resources().contains(resource))
    }
}

impl fmt::Display for StepKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// Returns the kinds of steps that are listed in `only` (or all kinds if `only` is empty), except
/// those that are listed in `without`.
pub(super) fn select_kinds(only: &str, without: &str) -> Vec<StepKind> {
    let all = Vec::from_iter(OPERATIONS.into_iter().chain(FAULTS));
    let named = |names: &str| {
        let find = |name: &str| {
            let found = all.iter().find(|kind| kind.to_string().eq_ignore_ascii_case(name));
            *found.unwrap_or_else(|| panic!("there is no step {name}, only {all:?}"))
        };
        Vec::from_iter(names.split([',', ' ']).filter(|name| !name.is_empty()).map(find))
    };
    let only = named(only);
    let without = named(without);
    let is_wanted =
        |kind: &StepKind| (only.is_empty() || only.contains(kind)) && !without.contains(kind);
    all.into_iter().filter(is_wanted).collect()
}

#[derive(Debug, PartialEq)]
pub(super) struct Step {
    pub(super) kind: StepKind,
    /// The time between the start of the round and the start of this step.
    pub(super) start_delay: Duration,
    /// The minimum duration of a fault. A fault that has its own check continues until that check
    /// has passed.
    pub(super) duration: Duration,
    /// A random number that selects the step's target. For an upgrade, it is the number of machines
    /// to upgrade.
    pub(super) pick: usize,
}

impl Step {
    /// Returns the item that this step's random number selects.
    pub(super) fn choose<T: Clone>(&self, items: &[T]) -> T {
        items[self.pick % items.len()].clone()
    }
}

/// An endless iterator over the rounds that a seed produces.
pub(super) struct Rounds {
    rng: StdRng,
    /// All kinds of steps in this run, except the upgrade.
    kinds: Vec<StepKind>,
    deck: Vec<StepKind>,
    /// For each remaining round of the upgrade, the number of machines to upgrade. The next round
    /// is last.
    upgrades: Vec<usize>,
}

impl Rounds {
    pub(super) fn new(seed: u64, kinds: &[StepKind]) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let first = rng.random_range(1..UPGRADED_MACHINES);
        let upgrades =
            if kinds.contains(&Upgrade) { vec![UPGRADED_MACHINES - first, first] } else { vec![] };
        let kinds = kinds.iter().copied().filter(|kind| *kind != Upgrade).collect();
        Self { rng, kinds, deck: Vec::new(), upgrades }
    }

    fn shuffled_kinds(&mut self, is_wanted: impl Fn(&StepKind) -> bool) -> Vec<StepKind> {
        let mut cards = Vec::from_iter(self.kinds.iter().copied().filter(is_wanted));
        cards.shuffle(&mut self.rng);
        cards
    }

    /// If the deck has no faults left, adds all faults at its bottom in random order. Does the same
    /// for operations.
    fn refill_deck(&mut self) {
        let lacks = |faults| self.deck.iter().all(|kind| kind.is_fault() != faults);
        let faults = lacks(true);
        let operations = lacks(false);
        let cards = self.shuffled_kinds(|kind| if kind.is_fault() { faults } else { operations });
        self.deck.extend(cards);
    }

    fn random_step(&mut self, kind: StepKind) -> Step {
        // Operations begin later than faults, so that most operations run during a fault.
        let after = if kind.is_fault() { 0..6_000 } else { 2_000..12_000 };
        Step {
            kind,
            start_delay: Duration::from_millis(self.rng.random_range(after)),
            duration: Duration::from_millis(self.rng.random_range(6_000..25_000)),
            pick: self.rng.random_range(0..3600),
        }
    }
}

impl Iterator for Rounds {
    type Item = Vec<Step>;

    fn next(&mut self) -> Option<Vec<Step>> {
        let upgrade = self.upgrades.pop();
        let hand = if upgrade.is_some() {
            take_compatible_kinds(
                &mut self.shuffled_kinds(|kind| ALLOWED_DURING_UPGRADE.contains(kind)),
                2,
                1,
            )
        } else {
            self.refill_deck();
            take_compatible_kinds(&mut self.deck, 3, self.rng.random_range(2..=3))
        };
        let mut steps = Vec::from_iter(hand.into_iter().map(|kind| self.random_step(kind)));
        steps.extend(upgrade.map(|pick| Step { pick, ..self.random_step(Upgrade) }));
        steps.sort_by_key(|step| step.start_delay);
        Some(steps)
    }
}

/// Removes from the deck the topmost kinds that do not conflict, up to the given numbers of
/// operations and faults. The top kind is always taken, so no kind waits forever.
fn take_compatible_kinds(
    deck: &mut Vec<StepKind>,
    operations: usize,
    faults: usize,
) -> Vec<StepKind> {
    let mut hand: Vec<StepKind> = Vec::new();
    deck.retain(|&card| {
        let alike = hand.iter().filter(|kind| kind.is_fault() == card.is_fault()).count();
        let fits = alike < if card.is_fault() { faults } else { operations }
            && !hand.iter().any(|kind| kind.conflicts_with(card));
        hand.extend(fits.then_some(card));
        !fits
    });
    hand
}

#[test]
fn a_seed_decides_the_steps_and_eleven_rounds_meet_every_kind() {
    let all = select_kinds("", "");
    let rounds = |seed| Vec::from_iter(Rounds::new(seed, &all).take(11));
    assert_eq!(rounds(1), rounds(1));
    assert_ne!(rounds(1), rounds(2));
    for seed in 0..500 {
        let steps = Vec::from_iter(rounds(seed).into_iter().flatten());
        let unmet = all.iter().find(|kind| steps.iter().all(|step| step.kind != **kind));
        assert_eq!(unmet, None, "seed {seed}");
        let upgrades = steps.iter().filter(|step| step.kind == Upgrade);
        assert_eq!(upgrades.map(|step| step.pick).sum::<usize>(), UPGRADED_MACHINES, "seed {seed}");
    }
    assert_eq!(select_kinds("drain, Push,stalls", "push"), [Drain, Stalls]);
}

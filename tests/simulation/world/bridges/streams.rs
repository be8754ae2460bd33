//! A run in which a shovel reads another broker's stream, which is deleted and declared again while
//! the shovel is away.

use std::ops::Range;

use warren_machines::metadata::Change;
use warren_model::types::Table;
use warren_proto::{NodeId, version};

use super::{Bridging, Kind, Life, SOURCE, Setup, TARGET};
use crate::checker::Violation;
use crate::world::World;

/// The seeds of these runs.
pub(crate) const SEEDS: Range<u64> = 950_000_000_000..960_000_000_000;
/// The number of messages in the first stream.
pub(super) const OLD_LEN: u8 = 80;

impl World {
    /// The nodes must not have started yet.
    pub(crate) fn run_stream_shovel(&mut self) -> Result<(), Violation> {
        let life = *self.work.pick(&[Life::Ordinary, Life::Faulty]);
        let setup = Setup {
            kind: Kind::Stream,
            life,
            is_source_remote: true,
            ..Setup::draw(&mut self.work)
        };
        self.run_setup(setup)
    }
}

impl Bridging<'_> {
    /// All messages of both streams must arrive. Without faults, they arrive once and in order.
    pub(super) fn check_streams(&mut self) -> Result<(), Violation> {
        let mut expected = Vec::from_iter(0..OLD_LEN);
        self.readers.entry(TARGET).or_default();
        self.until("the old stream has arrived", |run| run.has_read(&expected))?;

        let new_stream = self.draw_new_stream();
        self.replace_stream(&new_stream)?;
        expected.extend(new_stream);
        if self.setup.life == Life::Faulty {
            self.disturb()?;
        }
        self.until("the new stream has arrived", |run| run.has_read(&expected))?;

        let read = self.read_numbers();
        if self.setup.life == Life::Ordinary && read != expected {
            return Err(Violation(format!(
                "messages were repeated, or are out of order: {read:?}"
            )));
        }
        Ok(())
    }

    /// The new stream is shorter or longer than the old one. A longer one may begin with the same
    /// message.
    fn draw_new_stream(&mut self) -> Vec<u8> {
        let len = self.world.work.from(1, 2 * u64::from(OLD_LEN)) as u8;
        let mut numbers = Vec::from_iter(OLD_LEN..OLD_LEN + len);
        if len > OLD_LEN && self.world.work.below(2) == 0 {
            numbers[0] = 0;
        }
        numbers
    }

    /// Replaces the stream while no node runs the shovel, so that the next holder has only the
    /// stored checkpoint.
    fn replace_stream(&mut self, numbers: &[u8]) -> Result<(), Violation> {
        self.until("the faults are over", |run| {
            run.awake().count() == 3 && run.world.is_whole()
        })?;
        // Faults can delay the feature flag, without which a checkpoint has no landmarks.
        self.until("the feature flag is enabled", |run| {
            let mut nodes = run.hosts.keys();
            nodes.all(|node| {
                run.world.catalog_of(*node).format_version() >= version::STREAM_LANDMARKS
            })
        })?;
        self.set_retiring(true);
        self.until("the shovel has stopped", |run| {
            run.hosts.values().all(|host| !host.leases.has_leases())
        })?;

        let group = self
            .world
            .catalog_of(NodeId(1))
            .queue("/", SOURCE)
            .expect("the stream exists")
            .group;
        self.world
            .change(NodeId(1), Change::DeleteQueue { group })?;
        let mut arguments = Table::new();
        arguments.insert("x-queue-type", "stream");
        self.declare(SOURCE, arguments, false)?;
        self.fill_source(numbers)?;

        self.set_retiring(false);
        Ok(())
    }

    fn set_retiring(&mut self, is_retiring: bool) {
        for host in self.hosts.values_mut() {
            host.is_retiring = is_retiring;
        }
    }

    fn read_numbers(&self) -> Vec<u8> {
        self.readers[TARGET]
            .got
            .iter()
            .map(|(number, _)| *number)
            .collect()
    }

    fn has_read(&self, numbers: &[u8]) -> bool {
        let read = self.read_numbers();
        numbers.iter().all(|number| read.contains(number))
    }
}

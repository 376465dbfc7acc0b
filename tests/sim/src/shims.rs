//! The simulated shims of a troupe's members. They run the product's member, with a program that
//! adds numbers.

use super::Planted;
use cluster::testing::Rng;
use services::troupes::member::{Heard, Nested, Program, Said};
use std::time::Duration;

/// The traits of all programs in a run.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Traits {
    pub has_criu: bool,
    /// The node whose programs sometimes add wrongly.
    pub liar: Option<usize>,
}

/// Reads lines like `add 5`, and replies with the number of its calls, their sum, and a note.
///
/// `toss` makes the note a random number, `die` ends the program, and `pass` also adds the number
/// in the troupe `b`.
pub(super) struct Adder {
    /// `None` while no program runs.
    state: Option<[u64; 3]>,
    lies: bool,
    planted: Option<Planted>,
    rng: Rng,
    busy: Duration,
}

impl Adder {
    pub(super) fn new(node: usize, traits: Traits, planted: Option<Planted>, rng: Rng) -> Adder {
        let lies = traits.liar == Some(node);
        Adder {
            state: None,
            lies,
            planted,
            rng,
            busy: Duration::ZERO,
        }
    }

    pub(super) fn crash(&mut self) {
        self.state = None;
    }
}

impl Program for Adder {
    fn start(&mut self, _: &[String], _: Duration) -> Result<(), String> {
        self.state = Some([0; 3]);
        Ok(())
    }

    fn is_alive(&mut self) -> bool {
        self.state.is_some()
    }

    fn tell(&mut self, heard: Heard<'_>, _: Duration) -> Result<Said, String> {
        let [count, sum, note] = self.state.as_mut().ok_or("has ended")?;
        self.busy += Duration::from_millis(60);
        match heard {
            Heard::Answer(answer) => *note = answer.is_ok().into(),
            Heard::Line(line) => {
                let (verb, number) = str::from_utf8(line)
                    .ok()
                    .and_then(|line| line.split_once(' '))
                    .expect("a call has two words");
                let times = if self.planted == Some(Planted::DoubledCalls) && *count == 20 {
                    2
                } else {
                    1
                };
                *count += 1;
                *sum += times * number.parse::<u64>().expect("a number")
                    + u64::from(self.lies && self.rng.percent(10));

                match verb {
                    "toss" => *note = self.rng.next_u64(),
                    "die" => {
                        return self
                            .state
                            .take()
                            .map_or(Err("has ended".into()), |_| Err("has crashed".into()));
                    }
                    "pass" => {
                        return Ok(Said::Call(Nested {
                            troupe: "b".parse()?,
                            line: format!("add {number}").into(),
                            id: None,
                        }));
                    }
                    _ => {}
                }
            }
        }

        Ok(Said::Reply(format!("{count} {sum} {note}").into()))
    }

    fn busy(&self) -> Duration {
        self.busy
    }

    fn save(&mut self) -> Result<Vec<u8>, String> {
        Ok(self
            .state
            .ok_or("has ended")?
            .map(u64::to_le_bytes)
            .concat())
    }

    fn restore(&mut self, image: &[u8]) -> Result<(), String> {
        let is_hollow = self.planted == Some(Planted::HollowImages);
        self.state = Some(std::array::from_fn(|at| {
            if is_hollow {
                0
            } else {
                u64::from_le_bytes(image.as_chunks().0[at])
            }
        }));
        Ok(())
    }
}

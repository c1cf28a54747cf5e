//! The methods of [`Test`] for a test without a generator.

use std::{fs, path::Path, process, sync::Arc, time::Duration};

use rand::rngs::SmallRng;
use sixbells::StateMachine;

use super::{
    Test, announce, artifact_path, create_artifact, env_u64, set_variable, test_name, test_selector,
};
use crate::{
    generator::Op,
    sim::{
        random::{Options, Random, quick::QuickRun, rules},
        summary::Summary,
    },
};

/// Tests without a generator. The methods that adjust one panic on any other test.
impl<S: StateMachine> Test<S> {
    /// Creates a test that calls every command and query with invented arguments.
    ///
    /// The values come from the types' own `Deserialize`. Most are small numbers, short strings,
    /// or parts of recent calls, of their results and of the [`setup`](Self::setup) commands. Some look
    /// like real data, such as an email address, a path or a currency. Some are extremes:
    /// the smallest and largest numbers, decimals and dates, and empty, long or non-ASCII text. A
    /// [`Time`](sixbells::Time) is mostly near the present, and a `Duration` mostly a few seconds.
    /// Calls that the encoding rejects are skipped.
    ///
    /// The summary names the methods whose arguments cannot be invented, and the types that can be
    /// invented only in part, as with serde's `tag` and `flatten` or a validated string. Supply
    /// such [`arguments`](Self::arguments). The test fails if no invented command changes the state,
    /// because it has then tested only the validation, unless you exclude every command.
    #[doc(alias("fuzz", "property test"))]
    pub fn random() -> Self {
        let options = Options { has_extremes: true, quick_calls: 100_000, ..Options::default() };
        let test = Self::of(Random::<S>::default).lasting(Duration::from_secs(5));
        Self { random: Some(options), ..test }
    }

    /// Never calls `method`. Use the name that the summary shows, which is the stored name of its
    /// variant in snake case. An unknown name fails the test.
    pub fn exclude(mut self, method: &str) -> Self {
        self.options().excluded.insert(method.to_owned());
        self
    }

    /// Takes each call of `method` from `call`, instead of inventing its arguments.
    pub fn arguments(
        mut self,
        method: &str,
        call: impl Fn(&mut SmallRng) -> Op<S> + Send + Sync + 'static,
    ) -> Self {
        self.options().supplied.insert(method.to_owned(), Arc::new(call));
        self
    }

    /// Invents no extreme values. The small numbers still include zero. A result above 100,000 is
    /// reused only for a parameter whose name ends in the word `id` or `token`.
    pub fn without_extremes(mut self) -> Self {
        self.options().has_extremes = false;
        self
    }

    /// Also passes NaN and infinity as floating-point arguments.
    pub fn with_nan(mut self) -> Self {
        self.options().has_nan = true;
        self
    }

    /// Sets the number of calls in the quick run. Default: 100,000.
    pub fn quick_calls(mut self, count: u64) -> Self {
        self.options().quick_calls = count;
        self
    }

    /// Runs only the first part of [`simulate`](Self::simulate): calls and timer ticks on a plain
    /// copy of the state. It does not evaluate [`sometimes`](Self::sometimes) conditions, and
    /// takes the old branch of an `at.release()` guard only with [`upgrade_from`](Self::upgrade_from).
    ///
    /// Each call is first written to a file, whose path is printed. If a stack overflow or a failed
    /// allocation aborts the process, that file ends with the call.
    ///
    /// # Panics
    ///
    /// Panics with a shrunk sequence of calls if a command, query or tick panics, violates an
    /// invariant, returns a result that cannot be sent, or runs for five seconds, or if a replay on a
    /// second state differs. A call that hangs keeps running until the process exits.
    /// Integer overflow panics only in a debug build.
    ///
    /// Also panics if a command or tick forgets to [`wake`](sixbells::At::wake) a query that is
    /// otherwise woken, if a guard gives a turn to a command that finds nothing, or if
    /// [`commutes`](StateMachine::commutes) is true of two commands whose order matters.
    pub fn quick_run(mut self, seed: u64) {
        assert!(self.options().quick_calls > 0, "`quick_calls` is zero, so nothing was tested");
        let random = self.prepare_generator();
        let summary = self.check_quickly(&random, env_u64("SIXBELLS_SEED").unwrap_or(seed));
        announce(&format!("tested {}\n{summary}", test_name()));
    }

    /// Checks that no rule has changed without an `at.release()` guard, and that the types are
    /// compatible with those of earlier versions.
    ///
    /// The first run records short sequences of commands, and the states that they lead to, in a
    /// file in `folder`. The file is named after [`RELEASE`](StateMachine::RELEASE). Commit it.
    /// Every later run replays each file under its release, and must reach the same states. A
    /// higher `RELEASE` or a new command gets a new file, once the existing ones pass.
    ///
    /// Each new schema also gets a file in `folder`, and every run checks all of those files as
    /// [`types::check`](crate::types::check) does.
    ///
    /// [`setup`](Self::setup), [`arguments`](Self::arguments), [`exclude`](Self::exclude) and
    /// [`without_extremes`](Self::without_extremes) affect only what is recorded. Invariants,
    /// queries and responses are not checked. A pass is not proof, because no sequence may reach
    /// the changed rule. [`docs/reference.md`] lists what the check misses.
    ///
    /// # Panics
    ///
    /// Panics with the shortest failing sequence if a state differs, or if a recorded call now
    /// panics, hangs or fails to decode. Panics if a schema is incompatible, or if no command
    /// changes the state.
    ///
    /// Also panics after it has written a file, as a reminder to commit it. While the environment
    /// variable `CI` is set, it writes only inside a directory from `tempfile::tempdir`, so that a
    /// retry of the test fails too.
    ///
    /// [`docs/reference.md`]: https://docs.rs/crate/sixbells/latest/source/docs/reference.md
    #[doc(alias("golden test", "snapshot test", "guard", "schema evolution"))]
    #[track_caller]
    pub fn check_rules(mut self, folder: impl AsRef<Path>) {
        let setup = std::mem::take(&mut self.suite.setup);
        let random = Random::new(self.options(), &setup);
        match rules::check(folder.as_ref(), random, setup) {
            Ok(summary) => announce(&format!("checked the rules in {}\n{summary}", test_name())),
            Err(message) => panic!("{message}"),
        }
    }

    fn options(&mut self) -> &mut Options<S> {
        self.random.as_mut().expect("this method needs a test from `Test::random()`")
    }

    /// Finds the state machine's methods. In a random test, also makes the clients call them.
    pub(super) fn prepare_generator(&mut self) -> Random<S> {
        let Some(options) = &self.random else { return Random::new(&Options::default(), &[]) };
        let random = Random::new(options, &self.suite.setup);
        let generator = random.clone();
        self.suite.generator = Arc::new(move || Box::new(generator.clone()));
        random
    }

    /// Performs the quick run if this is a random test, and starts the summary.
    pub(super) fn check_quickly(&self, random: &Random<S>, seed: u64) -> Summary {
        let Some(options) = &self.random else { return Summary::new(random, None) };

        let path = artifact_path(&format!("calls-{}.txt", process::id()));
        let journal = create_artifact(&path).ok();
        if journal.is_some() {
            announce(&format!("if the quick run aborts, see its calls in {}\n", path.display()));
        }
        let run = QuickRun::new(self.suite.clone(), self.first_release, journal);
        let outcome = run.run(random.clone(), seed, options.quick_calls);
        drop(fs::remove_file(path));

        let name = test_selector();
        match outcome {
            Ok(coverage) => Summary::new(random, Some(coverage)),
            Err(report) => {
                panic!(
                    "{report}\nto reproduce: {} cargo test {name}",
                    set_variable("SIXBELLS_SEED", seed)
                )
            }
        }
    }
}

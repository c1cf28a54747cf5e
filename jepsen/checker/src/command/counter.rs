//! Applies `--initial` and `--nil-unknown` to the counter models, which always start at 0.

use crate::history::Value;
use crate::linearizable::{Decision, Object};
use crate::model::{Action, CounterInput, HistoryModel, Model, Read, Words};

/// A counter whose states and outputs are relative to its initial value.
pub(super) struct OffsetCounter<M> {
    pub(super) inner: M,
    pub(super) initial: i64,
    pub(super) nil_unknown: bool,
}

impl<M: Model<Input = CounterInput, Output = i64, State = i128>> Model for OffsetCounter<M> {
    type Input = CounterInput;
    type Output = i64;
    type State = i128;
    type Key = ();

    fn name(&self) -> &str {
        self.inner.name()
    }

    fn initial(&self) -> i128 {
        self.inner.initial()
    }

    fn step(&self, sum: &i128, input: &CounterInput, output: Option<&i64>) -> Option<i128> {
        self.inner.step(sum, input, output)
    }

    fn key(&self, _input: &CounterInput) {}

    fn read_only(&self, input: &CounterInput) -> bool {
        self.inner.read_only(input)
    }

    fn decide(&self, object: &Object<'_, CounterInput, i64>) -> Option<Decision> {
        self.inner.decide(object)
    }

    fn state_words(&self, sum: &i128) -> String {
        (sum + i128::from(self.initial)).to_string()
    }

    fn words(&self, input: &CounterInput, output: Option<&i64>) -> Words {
        self.inner.words(input, output.map(|sum| sum + self.initial).as_ref())
    }
}

impl<M> HistoryModel for OffsetCounter<M>
where
    M: HistoryModel<Input = CounterInput, Output = i64, State = i128>,
{
    fn read(&mut self, action: &Action<'_>) -> Result<Read<Self>, String> {
        let (input, total) = self.inner.read(action)?;
        let Some(total) = total else { return Ok((input, None)) };
        if *action.value.untagged() == Value::Nil {
            return Ok((input, (!self.nil_unknown).then_some(0)));
        }

        let sum = total.checked_sub(self.initial).ok_or("the total is too far from --initial")?;
        Ok((input, Some(sum)))
    }
}

//! Tests that a state machine with timers is refused at the start, unless it has data already.

use std::assert_matches;

use serde::{Deserialize, Serialize};
use sixbells::{At, Config, StartError, Time};

use crate::support::{EventualCluster, Hosts};

mod untimed {
    use serde::{Deserialize, Serialize};
    use sixbells::{At, Time};

    #[derive(Clone, Default, Serialize, Deserialize)]
    pub(super) struct Alarm(Option<Time>);

    #[sixbells::state_machine]
    impl Alarm {
        pub(crate) fn set(&mut self, at: &At) {
            self.0 = Some(at.time());
        }

        pub(crate) fn is_set(&self) -> bool {
            self.0.is_some()
        }
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Alarm(Option<Time>);

#[sixbells::state_machine]
impl Alarm {
    pub(crate) fn set(&mut self, at: &At) {
        self.0 = Some(at.time());
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.is_some()
    }

    fn due(&self) -> Option<Time> {
        self.0
    }

    fn tick(&mut self, _: &At) {
        self.0 = None;
    }
}

#[tokio::test(start_paused = true)]
async fn machine_with_timers_is_refused_on_a_new_directory() {
    let mut hosts = Hosts::new(3, Config::default());

    let error = hosts.try_start_eventual::<Alarm>(1).await.err();

    assert_matches!(error, Some(StartError::Config(reason)) if reason.contains("timers"));
}

#[tokio::test(start_paused = true)]
async fn machine_with_timers_opens_existing_data() {
    let mut cluster = EventualCluster::<untimed::Alarm>::on(Hosts::new(3, Config::default()));
    cluster.start_all().await;
    untimed::AlarmHandle::from(cluster.nodes[&1].handle()).set().await.unwrap();
    cluster.converge().await;
    cluster.shut_down(1).await;

    let node = cluster.start_eventual::<Alarm>(1).await;

    assert_eq!(AlarmHandle::from(node.handle()).is_set().await, Ok(true));
}

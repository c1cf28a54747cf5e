//! The cases that the simulator's checks excuse. `jepsen/README.md` justifies each one with a
//! sentence of the manual, and a sweep prints how often each applied.

use super::world;

macro_rules! exemptions {
    ($($name:ident $text:literal,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Exemption {
            $($name,)*
        }

        impl Exemption {
            #[cfg(test)]
            const ALL: &[Self] = &[$(Self::$name,)*];

            pub fn coverage_point(self) -> &'static str {
                match self {
                    $(Self::$name => concat!("exempt: ", $text),)*
                }
            }
        }
    };
}

exemptions! {
    DiscardedEntries "entries were truncated or purged",
    UnacknowledgedVote "an unacknowledged vote was lost",
    WipedDisk "a wiped disk lost its log",
    WipedQuorum "a quorum included a wiped disk",
    LaterQuorum "a later membership was the quorum",
    SnapshotBytes "snapshot bytes were not compared",
    MixedResponses "responses were not hashed",
    ClusterTime "cluster time may be ahead",
    DiskError "a disk error stopped a node",
    LostNode "a lost or refused node stopped",
    RemovedNode "a removed node stopped",
    InjectedPanic "an injected panic stopped a node",
    NewClusterPositions "a new cluster started at zero",
    LowerToken "a restore lowered a token or position",
    NoRollback "a new cluster was not rolled back",
    RolledBackNotice "a rolled-back disk lost a notice",
    MissingFinalWrites "a new disk may lack final writes",
    UnrelatedCluster "an unrelated cluster lacked a write",
    RecoveryLoss "a forced recovery lacked a write",
    SecondSurvivor "a second survivor was recovered",
    StoppedSide "the stopped side had final writes",
    UnreplicatedWrite "a write was lost with its node",
    RepeatedNotice "a successor repeated a notice",
}

impl Exemption {
    pub fn record(self) {
        world::reach(self.coverage_point());
    }

    /// Records an exemption that lasts, at most once per run.
    pub fn record_once(self) {
        if world::times_reached(self.coverage_point()) == 0 {
            self.record();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use super::*;

    fn read(path: &str) -> String {
        fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap()
    }

    fn words(markdown: &str) -> String {
        markdown.replace("**", "").split_whitespace().collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn readme_quotes_the_manual_for_every_exemption() {
        let readme = read("README.md");
        let rows: Vec<&str> = readme.lines().filter(|row| row.starts_with("| `exempt: ")).collect();
        assert_eq!(rows.len(), Exemption::ALL.len());

        for (row, exemption) in rows.into_iter().zip(Exemption::ALL) {
            assert!(row.starts_with(&format!("| `{}` |", exemption.coverage_point())), "{row}");
            let (_, quote) = row.rsplit_once("| [").unwrap();
            let (sentence, link) = quote.split_once("](").unwrap();
            let page = read(link.split(['#', ')']).next().unwrap());
            assert!(words(&page).contains(sentence), "the manual no longer says: {sentence}");
        }
    }
}

//! Whom to ask next.
//!
//! Owns [`Candidates`], what a client and its clones know of the cluster (the leader, the node at each address, the addresses
//! that are unreachable or silent), and [`Course`], the way of one request through it. Which cluster that is, and
//! which members it has, is in [`Members`].
//!
//! In: how attempts ended. Out: an address, and how to go on ([`Next`]).
//!
//! Invariants
//! - There is always an address to ask. Breakers only change the order; if all are open, the
//!   address that failed least recently is next.
//! - Within a round, no address is asked twice, except the leader's after a node has named it, and a load balancer's. A node that
//!   takes requests and does not answer is asked last, but for one request now and then.
//! - A request follows at most [`REDIRECTS_MAX`] such hints: two nodes that name each other must not
//!   keep it going.
//! - The addresses that the user gave come first. Those of other members may mean nothing here.
//! - If the leader's address has never answered and no given one leads to it, the nodes at the given ones pass commands on.
//! - If all members seem to be hidden, a given address is a load balancer's. Once it has lost a call, it is asked again before each of them.
//! - What is remembered is bounded, though nodes may name any number of addresses.
//!
//! Does not: send, sleep or read a clock; or decide what the caller is told.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    breaker::Breakers,
    members::{Members, Seen, names},
    request::{Aim, Failure},
};
use crate::{
    base::{
        error::Error,
        fact::Fact,
        plant::{Bug, planted},
    },
    facts::status::Status,
    transport::{Unanswered, may_be_one},
};

/// How long reads for the nearest node pass over one that was silent.
const NEAREST_RESTS: Duration = Duration::from_secs(15);

/// Hints that one request follows at once and for free. One is usual, two after a failover.
const REDIRECTS_MAX: u32 = 4;

/// How long commands are passed on before the client calls the leader itself again. Each time it is twice as long, up to a limit:
/// behind a firewall, such a call takes a second.
const PASSING: Duration = Duration::from_secs(30);
const PASSING_MAX: Duration = Duration::from_secs(3_600);

/// Addresses of which it is remembered when they answered.
const HEARD_MAX: usize = 256;

/// What is known of a cluster.
#[derive(Debug)]
pub(super) struct Candidates {
    /// As configured, in the user's order; not empty.
    addrs: Vec<String>,
    /// Which node listens at which of them, as far as learned. Members may know each other by
    /// addresses that cannot be reached from here.
    nodes: BTreeMap<u64, String>,
    /// The leader's address. While the leader is unknown, that of a node that answered. In eventual mode, that of the last to answer.
    leader: Option<String>,
    /// Addresses that cannot be reached.
    breakers: Breakers,
    /// Addresses that took a request and did not answer. Such a node may lead all the same, so a hint that names it is followed.
    silent: Breakers,
    /// When each address last answered.
    heard: BTreeMap<String, Duration>,
    /// The members of the cluster.
    members: Members,
    /// Until when nodes are asked to pass commands on to the leader.
    passes_until: Duration,
    /// How long they were asked to the last time.
    passed_for: Duration,
    /// Until when they are not, because one has refused.
    direct_until: Duration,
}

/// The way of one request.
#[derive(Debug)]
pub(super) struct Course {
    pub(super) aim: Aim,
    /// Asked in this round, in vain.
    asked: BTreeSet<String>,
    /// When the current attempt began.
    began: Duration,
    /// In the first round, a node that does not answer costs no pause: the others were not asked yet.
    first_round: bool,
    redirects: u32,
    /// The leader's id and address as a node named them, if that address is not a configured one.
    foreign: Option<(u64, String)>,
    /// Addresses that refuse this client until an operator changes a setting.
    hopeless: BTreeSet<String>,
    /// Whether an address led to another cluster, and this request has not looked into that yet.
    misled: bool,
    /// The given address that has last lost a call, although it has answered before.
    lost_at: Option<String>,
    /// Whether the current attempt has gone back to it.
    went_back: bool,
    /// Whether the current attempt asks a node to pass a command on.
    pub(super) is_passed_on: bool,
}

/// How a request goes on after a failed attempt.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// It does not: asking again cannot help.
    Stop,
    /// A node has named the leader: ask it.
    Follow,
    /// Ask the next candidate, without a pause.
    AtOnce,
    /// As `AtOnce`, but it does not count as a retry: no node has answered yet, and nothing speaks against that candidate.
    First,
    /// Ask again after a pause.
    Pause,
    /// The leader was named, but by an address that cannot be reached: find out who listens at the
    /// configured ones, then ask.
    Identify(u64, String),
    /// Another cluster is where this one was: find out which one leads, then ask.
    Look,
}

impl Course {
    pub(super) fn new(aim: Aim) -> Self {
        let (asked, hopeless) = (BTreeSet::new(), BTreeSet::new());
        let (began, first_round, redirects) = (Duration::ZERO, true, 0);
        let (foreign, misled) = (None, false);
        Self {
            aim,
            asked,
            began,
            first_round,
            redirects,
            foreign,
            hopeless,
            misled,
            lost_at: None,
            went_back: false,
            is_passed_on: false,
        }
    }
}

impl Candidates {
    /// # Panics
    /// Without an address.
    pub(super) fn new(addrs: Vec<String>) -> Self {
        assert!(!addrs.is_empty(), "a client needs an address");
        let (breakers, silent) = (Breakers::default(), Breakers::default());
        let (nodes, heard) = (BTreeMap::new(), BTreeMap::new());
        let members = Members::default();
        Self {
            addrs,
            nodes,
            leader: None,
            breakers,
            silent,
            heard,
            members,
            passes_until: Duration::ZERO,
            passed_for: Duration::ZERO,
            direct_until: Duration::ZERO,
        }
    }

    /// The number of the cluster that a request is for, or 0.
    pub(super) fn cluster(&self, aim: Aim) -> u64 {
        match aim {
            Aim::Within(cluster) if cluster != 0 => cluster,
            _ => self.members.cluster(),
        }
    }

    /// All addresses that may be asked.
    pub(super) fn all(&self) -> Vec<String> {
        self.given_and_learned().map(str::to_owned).collect()
    }

    /// Whether a node is to pass commands on, because this client cannot reach the leader.
    pub(super) fn passes_on(&self, now: Duration) -> bool {
        now < self.passes_until
    }

    /// Whether calls to this address have failed, and none has ever been answered.
    fn is_out_of_reach(&self, addr: &str) -> bool {
        !self.is_fine(addr) && !self.heard.contains_key(addr)
    }

    /// Whether the client knows this address only from a node, and has never had an answer from it.
    pub(super) fn may_be_hidden(&self, addr: &str) -> bool {
        !self.addrs.iter().any(|given| given == addr) && !self.heard.contains_key(addr)
    }

    pub(super) fn has_answered_since(&self, addr: &str, since: Duration) -> bool {
        self.heard.get(addr).is_some_and(|heard| *heard >= since)
    }

    /// The address for a request's next attempt.
    pub(super) fn pick(&mut self, course: &mut Course, now: Duration) -> String {
        // The given address may hang, so the others have their turns.
        let back = course
            .lost_at
            .clone()
            .filter(|_| !course.went_back && self.is_next_hidden(course, now));
        course.went_back = back.is_some();
        let chosen = back.or_else(|| self.unasked(course, now).map(str::to_owned));
        let addr = chosen.unwrap_or_else(|| {
            course.asked.clear();
            course.first_round = false;
            let longest_ago = || self.breakers.least_recently_failed(self.order(course));
            let addr = self.unasked(course, now).or_else(longest_ago);
            addr.expect("invariant: there is an address").to_owned()
        });
        self.breakers.dial(&addr, now);
        self.silent.dial(&addr, now);
        course.began = now;
        addr
    }

    /// An address that was not asked in this round and whose breaker permits a call. Silent ones come last.
    fn unasked(&self, course: &Course, now: Duration) -> Option<&str> {
        let reachable =
            |addr: &&str| !course.asked.contains(*addr) && self.breakers.permits(addr, now);
        let best = self.order(course).find(|addr| self.answers(course, addr, now));
        best.or_else(|| self.order(course).find(reachable))
    }

    /// Whether `addr` was not asked in this round and will answer, as far as is known.
    fn answers(&self, course: &Course, addr: &str, now: Duration) -> bool {
        let permitted = self.breakers.permits(addr, now) && self.silent.permits(addr, now);
        // Nothing else keeps such a read from a paused node, and each probe would hold one up.
        let rests = course.aim == Aim::Nearest
            && self.silent.failed_at(addr).is_some_and(|at| now < at + NEAREST_RESTS);
        permitted && !rests && !course.asked.contains(addr)
    }

    fn order(&self, course: &Course) -> impl Iterator<Item = &str> {
        let leader = self.leader.as_deref().filter(|_| course.aim != Aim::Nearest);
        leader.into_iter().chain(self.given_and_learned())
    }

    fn given_and_learned(&self) -> impl Iterator<Item = &str> {
        // Of one that answers at an address that was given, the other address may mean nothing here.
        let answers = |node: u64| self.nodes.get(&node).is_some_and(|addr| self.is_fine(addr));
        let learned = self.members.others().filter(move |(node, _)| !answers(*node));
        self.addrs.iter().map(String::as_str).chain(learned.map(|(_, addr)| addr))
    }

    /// The node at `addr` carried a command out, so it leads; or, where anyone may, it is there.
    pub(super) fn preferred(&mut self, addr: &str, now: Duration) {
        self.members.are_led(now);
        if self.leader.as_deref() != Some(addr) {
            self.leader = Some(addr.to_owned());
        }
    }

    /// The node at `addr` answered a read, as any can; so it will do until it is known who leads.
    pub(super) fn will_do(&mut self, addr: &str, now: Duration) {
        self.members.are_led(now);
        if self.leader.is_none() {
            self.leader = Some(addr.to_owned());
        }
    }

    /// The node at `addr` replied.
    pub(super) fn reached(&mut self, addr: &str, now: Duration) {
        self.breakers.worked(addr);
        self.silent.worked(addr);
        if let Some(heard) = self.heard.get_mut(addr) {
            *heard = now;
            return;
        }
        if self.heard.len() == HEARD_MAX {
            self.heard.clear();
        }
        self.heard.insert(addr.to_owned(), now);
    }

    /// These have not answered while another one did, so they are asked last for now.
    pub(super) fn hesitate(&mut self, addrs: &BTreeSet<String>, now: Duration) {
        addrs.iter().for_each(|addr| self.silent.failed(addr, now));
    }

    /// Learns who listens at an address; only configured ones are remembered.
    pub(super) fn identified(&mut self, addr: &str, node: u64) {
        if self.addrs.iter().any(|known| known == addr) {
            self.nodes.retain(|_, known| known != addr);
            self.nodes.insert(node, addr.to_owned());
        }
    }

    /// The configured addresses of which it is not known who listens there.
    pub(super) fn unidentified(&self) -> Vec<String> {
        let known: BTreeSet<_> = self.nodes.values().collect();
        self.addrs.iter().filter(|addr| !known.contains(addr)).cloned().collect()
    }

    /// Given addresses that are no member's, as the node at `addr` has them. They may lead to another cluster. None once that
    /// is known.
    pub(super) fn strangers(&self, addr: &str, status: &Status) -> Vec<String> {
        let members = status.voters.values().chain(status.learners.values());
        let members: Vec<String> = members.map(|member| member.addr.clone()).collect();
        let is_strange =
            |given: &&String| *given != addr && self.is_fine(given) && !names(&members, given);
        let strangers = self.addrs.iter().filter(|_| !self.members.are_one).filter(is_strange);
        strangers.cloned().collect()
    }

    /// Learns from the nodes of the cluster that is followed who belongs to it.
    pub(super) fn learn(&mut self, met: &[(Seen, Status)], now: Duration) {
        let cluster = self.members.cluster();
        let ours = met.iter().filter(|(seen, _)| may_be_one(seen.cluster, cluster));
        // Its members are the latest.
        let newest = ours.max_by_key(|(_, status)| (status.term, status.last_log_index));
        if let Some((_, status)) = newest {
            self.members.learn(status, &self.addrs, now);
        }
    }

    /// Whether it is time to ask who belongs to the cluster. Says so once.
    pub(super) fn are_due(&mut self, now: Duration) -> bool {
        self.members.are_due(now)
    }

    pub(super) fn led_lately(&self, now: Duration) -> bool {
        self.members.led_lately(now)
    }

    /// Chooses the cluster to follow. Says whether it is another one than before.
    pub(super) fn choose(&mut self, seen: &[Seen], now: Duration) -> Result<bool, Error> {
        self.members.choose(seen, now)
    }

    /// Learns from a failed attempt at `addr`, and decides how its request goes on.
    pub(super) fn next(
        &mut self,
        course: &mut Course,
        addr: &str,
        failure: &Failure,
        now: Duration,
    ) -> Next {
        course.asked.insert(addr.to_owned());
        if self.cluster(course.aim) != self.members.cluster() {
            return Next::Stop;
        }
        let error = match failure {
            Failure::Call(error) => {
                let next = self.unanswered(course, addr, error, now);
                // Addresses that have never answered may each take an attempt's whole time.
                let is_known = |addr: &str| {
                    self.heard.contains_key(addr) || self.addrs.iter().any(|given| given == addr)
                };
                let has_tried = next == Next::Pause
                    || next != Next::Stop && !self.unasked(course, now).is_some_and(is_known);
                let is_lost = has_tried && std::mem::take(&mut course.misled);
                return if is_lost { Next::Look } else { next };
            }
            Failure::Answer(error) => error,
        };
        self.reached(addr, now);
        match error {
            // A node of an older build passes nothing on, and takes the request for an operator's order.
            Error::Refused(_)
                if course.is_passed_on
                    && matches!(error.fact(), Fact::OlderBuild | Fact::Forbidden) =>
            {
                (self.passes_until, self.direct_until) = (Duration::ZERO, now + PASSING);
                course.asked.remove(addr);
                Next::Follow
            }
            Error::TooLarge(_) | Error::Refused(_) => Next::Stop,
            error if error.is_final() => Next::Stop,
            Error::SessionExpired if course.aim != Aim::Anyone => Next::Stop,
            _ if course.aim == Aim::Nearest => Next::Stop,
            Error::NotLeader { leader: Some((node, hint)) } => {
                if self.follow(course, addr, *node, hint, now) {
                    return Next::Follow;
                }
                self.no_leader(addr);
                Next::Pause
            }
            Error::NotLeader { leader: None } | Error::Unknown(_) | Error::Stopped(_) => {
                self.no_leader(addr);
                Next::Pause
            }
            Error::Overloaded(_)
            | Error::Unavailable(_)
            | Error::NotYet(_)
            | Error::SessionExpired => {
                if course.aim == Aim::Anyone {
                    // The others may accept what this one cannot now.
                    return self.others_first(course, now);
                }
                // A busy leader still leads: the others would only send the request back to it.
                if self.leader.as_deref() == Some(addr) {
                    course.asked.remove(addr);
                }
                Next::Pause
            }
        }
    }

    fn unanswered(
        &mut self,
        course: &mut Course,
        addr: &str,
        error: &Unanswered,
        now: Duration,
    ) -> Next {
        let led = self.leader.as_deref() == Some(addr);
        self.no_leader(addr);
        if !error.was_sent() {
            self.breakers.failed(addr, now);
            if led {
                self.members.look_soon();
            }
            if matches!(error.fact, Fact::Unknown | Fact::Deadline) {
                // Its machine may be off, and then each return would take an attempt's whole time.
                course.lost_at.take_if(|lost_at| lost_at == addr);
            }
            course.misled |= error.fact == Fact::OtherCluster;
            let needs_leader = matches!(course.aim, Aim::Leader | Aim::Within(_));
            if led && needs_leader && error.fact == Fact::Full {
                // The others would only send the request back to it.
                return Next::Stop;
            }
            if error.fact.lasts() {
                course.hopeless.insert(addr.to_owned());
                // Behind one address may be several nodes, so each is asked twice.
                let all = self.given_and_learned().all(|known| course.hopeless.contains(known));
                if all && !course.first_round {
                    return Next::Stop;
                }
            }
            return match course.foreign.take() {
                Some((node, hint)) if hint == addr => Next::Identify(node, hint),
                _ => self.first_try(course, now),
            };
        }
        self.breakers.worked(addr);
        if self.heard.contains_key(addr) && self.addrs.iter().any(|given| given == addr) {
            course.lost_at = Some(addr.to_owned());
        }
        if self.heard.get(addr).is_some_and(|heard| *heard > course.began) {
            // It has answered others meanwhile, so it is slow: load for the others would not help.
            return Next::Pause;
        }
        self.silent.failed(addr, now);
        match course.foreign.take() {
            // A firewall drops calls without a word.
            Some((node, hint)) if hint == addr && self.is_out_of_reach(addr) => {
                Next::Identify(node, hint)
            }
            _ => self.first_try(course, now),
        }
    }

    /// Whether the next address is likely out of reach. Behind a load balancer, each such address takes an attempt's whole time.
    fn is_next_hidden(&self, course: &Course, now: Duration) -> bool {
        let is_hidden = |addr| self.may_be_hidden(addr) && self.is_out_of_reach(addr);
        let is_unnamed = |next: &str| self.leader.as_deref() != Some(next);
        self.unasked(course, now).is_some_and(|next| self.may_be_hidden(next) && is_unnamed(next))
            && self.given_and_learned().any(is_hidden)
            && self.heard.keys().all(|heard| self.addrs.contains(heard))
    }

    fn first_try(&self, course: &Course, now: Duration) -> Next {
        match self.others_first(course, now) {
            Next::AtOnce if self.unasked(course, now).is_some_and(|next| self.is_fine(next)) => {
                Next::First
            }
            next => next,
        }
    }

    /// Whether nothing speaks against this address.
    fn is_fine(&self, addr: &str) -> bool {
        !self.breakers.knows(addr) && !self.silent.knows(addr)
    }

    /// In the first round, the next is asked at once.
    fn others_first(&self, course: &Course, now: Duration) -> Next {
        let others = || self.order(course).any(|addr| self.answers(course, addr, now));
        match course.first_round && others() {
            true => Next::AtOnce,
            false => Next::Pause,
        }
    }

    /// Takes up the word of the node at `from` that `node` leads, which it knows by the address `hint`.
    /// `false` if that leads nowhere.
    pub(super) fn follow(
        &mut self,
        course: &mut Course,
        from: &str,
        node: u64,
        hint: &str,
        now: Duration,
    ) -> bool {
        // A node that names another at its own address has moved: what was learned is out of date.
        let is_outdated = self.nodes.get(&node).is_some_and(|known| known == from);
        if is_outdated {
            self.nodes.remove(&node);
        }
        let configured = self.addrs.iter().any(|known| known == hint);
        let addr = match self.nodes.get(&node) {
            Some(known) if !configured => known,
            _ => hint,
        };
        let has_failed = course.asked.contains(hint) || !self.breakers.permits(hint, now);
        // Another given address may lead to it now.
        let may_be_found = configured || is_outdated && self.addrs.len() > 1;
        let is_hidden = addr == hint && !may_be_found && has_failed && self.is_out_of_reach(hint);
        if is_hidden
            && now >= self.passes_until.max(self.direct_until)
            && !planted(Bug::NotPassedOn)
        {
            // Most likely a load balancer stands between this client and the members.
            self.passed_for = (2 * self.passed_for).clamp(PASSING, PASSING_MAX);
            self.passes_until = now + self.passed_for;
            self.leader = None;
            course.asked.retain(|asked| !self.addrs.contains(asked));
            return true;
        }
        if course.redirects == REDIRECTS_MAX || addr == from || !self.breakers.permits(addr, now) {
            return false;
        }
        let addr = addr.to_owned();
        if !configured && !self.nodes.contains_key(&node) {
            self.members.hear_of(node);
        }
        course.redirects += 1;
        course.asked.remove(&addr);
        course.foreign = (addr == hint && !configured).then(|| (node, addr.clone()));
        self.leader = Some(addr);
        true
    }

    fn no_leader(&mut self, addr: &str) {
        if self.leader.as_deref() == Some(addr) {
            self.leader = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;
    use crate::client::request::peer;

    fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    fn three() -> Candidates {
        Candidates::new(["a", "b", "c"].map(str::to_owned).to_vec())
    }

    fn not_sent() -> Failure {
        Failure::Call(Unanswered::not_sent(&peer("a"), Fact::Unknown.because("")))
    }

    fn hung_up() -> Failure {
        Failure::Call(Unanswered::not_sent(&peer("a"), Fact::HungUp.because("")))
    }

    fn hint(node: u64, addr: &str) -> Failure {
        Failure::Answer(Error::NotLeader { leader: Some((node, addr.to_owned())) })
    }

    /// A client whose one address leads to a follower, after it has failed to reach the leader.
    fn behind_a_balancer() -> (Candidates, Course) {
        let (mut all, mut course) = (Candidates::new(vec!["a".into()]), Course::new(Aim::Leader));
        assert_eq!(all.next(&mut course, "a", &hint(2, "b"), ms(0)), Next::Follow);
        assert_eq!(all.next(&mut course, "b", &not_sent(), ms(0)), Next::Identify(2, "b".into()));
        assert!(all.follow(&mut course, "b", 2, "b", ms(0)) && all.passes_on(ms(0)));
        assert_eq!(all.pick(&mut course, ms(0)), "a");
        (all, course)
    }

    /// A client that was given `a` and has learned of three members, of which `d` did not answer.
    fn with_hidden_members() -> Candidates {
        let mut all = Candidates::new(vec!["a".into()]);
        all.members.know_for_test(&["b", "c", "d"]);
        all.reached("a", ms(0));
        all.breakers.failed("d", ms(0));
        all
    }

    /// The attempts of a request that `a` loses, and then fails with `later`.
    fn after_a_lost_call<const N: usize>(
        mut all: Candidates,
        later: Option<&Failure>,
    ) -> [(String, Next); N] {
        let lost = Failure::Call(Unanswered::lost(&peer("a"), String::new()));
        let (mut course, mut first) = (Course::new(Aim::Leader), Some(lost.clone()));
        [(); N].map(|()| {
            let addr = all.pick(&mut course, ms(1));
            let failure = match addr.as_str() {
                "a" => first.take().or(later.cloned()).unwrap_or(lost.clone()),
                _ => not_sent(),
            };
            let next = all.next(&mut course, &addr, &failure, ms(1));
            (addr, next)
        })
    }

    /// A connection to the balancer broke. The client then waited for each of six members that a firewall hides.
    #[test]
    fn a_balancer_that_lost_a_call_is_asked_again_before_each_hidden_member() {
        let no_leader = Failure::Answer(Error::NotLeader { leader: None });
        for later in [None, Some(hung_up()), Some(no_leader)] {
            let asked =
                after_a_lost_call(with_hidden_members(), later.as_ref()).map(|(addr, _)| addr);
            assert_eq!(asked, ["a", "a", "b", "a", "c", "a"]);
        }
    }

    /// The only given node died with a thousand requests. Each had to pay for going back to it, and most never asked another member.
    #[test]
    fn going_back_does_not_make_a_failover_cost_more() {
        let nexts =
            after_a_lost_call(with_hidden_members(), Some(&hung_up())).map(|(_, next)| next);
        assert_eq!(nexts, [Next::First, Next::First]);
    }

    #[test]
    fn a_given_address_whose_machine_is_silent_gets_one_return() {
        let asked = after_a_lost_call(with_hidden_members(), Some(&not_sent()));
        assert_eq!(asked.map(|(addr, _)| addr), ["a", "a", "b", "c"]);
    }

    #[test]
    fn a_given_address_is_no_balancer_if_a_member_has_answered_at_its_own() {
        let mut all = with_hidden_members();
        all.reached("c", ms(0));
        all.preferred("a", ms(0));
        let asked: [_; 3] = after_a_lost_call(all, None).map(|(addr, _)| addr);
        assert!(asked[0] == "a" && asked[1..].iter().all(|addr| addr != "a"), "{asked:?}");
    }

    /// The leader may only have been restarting.
    #[test]
    fn a_client_calls_the_leader_itself_again_after_a_while() {
        let ((mut all, _), mut course) = (behind_a_balancer(), Course::new(Aim::Leader));
        assert_eq!(all.next(&mut course, "a", &hint(2, "b"), PASSING), Next::Follow);
        assert_eq!((all.passes_on(PASSING), all.pick(&mut course, PASSING)), (false, "b".into()));
    }

    /// Otherwise the client could not write until it gives passing on up, although a new leader can be reached.
    #[test]
    fn a_node_of_an_older_build_is_not_asked_to_pass_commands_on() {
        for fact in [Fact::OlderBuild, Fact::Forbidden] {
            let (mut all, mut course) = behind_a_balancer();
            course.is_passed_on = true;
            let refused = Failure::Answer(Error::refused(fact, ""));
            assert_eq!(all.next(&mut course, "a", &refused, ms(1)), Next::Follow);
            course.is_passed_on = false;
            all.next(&mut course, "a", &hint(2, "b"), ms(2));
            assert!(!all.passes_on(ms(2)));
            assert_eq!(
                all.next(&mut course, "a", &refused, ms(3)),
                Next::Stop,
                "a real refusal stands"
            );
        }
    }

    /// Two nodes that name each other, as after a partition, must not keep a request busy for free.
    #[test]
    fn hints_are_followed_a_bounded_number_of_times() {
        let (mut all, mut course) = (three(), Course::new(Aim::Leader));
        let mut next = Vec::new();
        for _ in 0..6 {
            let addr = all.pick(&mut course, ms(0));
            let other = if addr == "a" { hint(2, "b") } else { hint(1, "a") };
            next.push(all.next(&mut course, &addr, &other, ms(0)));
        }
        assert_eq!(next[..4], [Next::Follow, Next::Follow, Next::Follow, Next::Follow]);
        assert_eq!(next[4..], [Next::Pause, Next::Pause]);
    }

    /// Eventual mode: a node that cannot accept now says nothing about the others. The node that did accept is
    /// asked first from then on. Only when all were asked is there a reason to wait.
    #[test]
    fn where_anyone_may_answer_the_others_are_asked_at_once() {
        let (mut all, mut course) = (three(), Course::new(Aim::Anyone));
        let later = |reason: fn(String) -> Error| Failure::Answer(reason(String::new()));
        assert_eq!(all.pick(&mut course, ms(0)), "a");
        assert_eq!(all.next(&mut course, "a", &later(Error::Overloaded), ms(0)), Next::AtOnce);
        assert_eq!(all.pick(&mut course, ms(0)), "b");
        assert_eq!(all.next(&mut course, "b", &later(Error::NotYet), ms(0)), Next::AtOnce);
        assert_eq!(all.pick(&mut course, ms(0)), "c");
        let expired = Failure::Answer(Error::SessionExpired);
        assert_eq!(all.next(&mut course, "c", &expired, ms(0)), Next::Pause);
        all.preferred("b", ms(0));
        assert_eq!(all.pick(&mut Course::new(Aim::Anyone), ms(0)), "b");
        assert_eq!(all.pick(&mut Course::new(Aim::Nearest), ms(0)), "a");
    }

    /// The members know each other by names that do not resolve here; the configured address of
    /// the same node is asked instead, and an outdated one is forgotten.
    #[test]
    fn a_configured_address_is_preferred_to_the_advertised_one() {
        let (mut all, mut course) = (three(), Course::new(Aim::Leader));
        assert_eq!(all.pick(&mut course, ms(0)), "a");
        assert_eq!(all.next(&mut course, "a", &hint(2, "inner-2"), ms(0)), Next::Follow);
        assert_eq!(all.pick(&mut course, ms(0)), "inner-2");
        let next = all.next(&mut course, "inner-2", &not_sent(), ms(0));
        assert_eq!(next, Next::Identify(2, "inner-2".into()));
        assert_eq!(all.unidentified(), ["a", "b", "c"]);
        all.identified("b", 2);
        all.identified("inner-9", 9);
        assert!(all.follow(&mut course, "inner-2", 2, "inner-2", ms(0)));
        assert_eq!(all.pick(&mut course, ms(0)), "b");
        assert_eq!(all.unidentified(), ["a", "c"]);
        assert_eq!(all.next(&mut course, "b", &hint(2, "inner-2"), ms(0)), Next::Follow);
        assert_eq!(all.pick(&mut course, ms(0)), "inner-2", "b is somebody else now");
    }

    /// A dead node listed first must not cost every request a failed call.
    #[test]
    fn a_node_that_cannot_be_reached_is_passed_over() {
        let mut all = three();
        for _ in 0..3 {
            let mut course = Course::new(Aim::Nearest);
            assert_eq!(all.pick(&mut course, ms(0)), "a");
            assert_eq!(all.next(&mut course, "a", &not_sent(), ms(0)), Next::First);
            assert_eq!(all.pick(&mut course, ms(0)), "b");
        }
        assert_eq!(all.pick(&mut Course::new(Aim::Nearest), ms(99)), "b");
        assert_eq!(all.pick(&mut Course::new(Aim::Nearest), ms(100)), "a", "one probes");
        assert_eq!(all.pick(&mut Course::new(Aim::Nearest), ms(100)), "b", "the others do not");
    }

    /// Whatever happened before, there is an address to ask. An address with an open breaker is passed over only while
    /// a better one is left. If none is, the address whose failure is longest ago is chosen.
    #[test]
    fn the_last_candidate_is_never_removed() {
        for seed in 0..200 {
            let mut rng = StdRng::seed_from_u64(seed);
            let (mut all, mut now) = (three(), ms(0));
            let mut failed_at = BTreeMap::from(["a", "b", "c"].map(|addr| (addr.to_owned(), None)));
            let outage = rng.random_range(50..100);
            for _ in 0..200 {
                let mut course = Course::new(Aim::Nearest);
                for _ in 0..rng.random_range(1..6) {
                    now += ms(rng.random_range(0..300));
                    let permitted = |addr: &String| all.breakers.permits(addr, now);
                    let some = failed_at.keys().any(permitted);
                    let oldest = failed_at.values().min().copied().flatten();
                    let before: BTreeMap<_, _> =
                        failed_at.keys().map(|addr| (addr.clone(), permitted(addr))).collect();
                    let addr = all.pick(&mut course, now);
                    if some {
                        assert!(before[&addr], "seed {seed}: {addr} is open, others are not");
                    } else {
                        assert_eq!(failed_at[&addr], oldest, "seed {seed}: all are open");
                    }
                    if rng.random_range(0..100) < outage {
                        failed_at.insert(addr.clone(), Some(now));
                        all.next(&mut course, &addr, &not_sent(), now);
                    } else {
                        failed_at.insert(addr.clone(), None);
                        all.reached(&addr, now);
                        break;
                    }
                }
            }
        }
    }
}

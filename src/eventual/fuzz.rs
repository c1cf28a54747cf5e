//! The eventual-mode message types whose decoders are fuzzed. See [`crate::fuzz`].

use bytes::Bytes;

use super::{
    log::{OperationLogEntry, revocation_feed::RevocationNotice},
    membership::messages::{HandshakeRequest, HandshakeResponse},
    propose::{ReceiptId, Token},
    protocol::tentative_log::FinalPrefix,
    requests::receipt::{ReceiptOutcome, ReceiptRequest},
    types::{
        EventualMembership, SyncDigest,
        paxos::{AcceptorState, PaxosRequest, PaxosResponse},
    },
    wire::{
        relay::{RelayRequest, RelayResponse},
        sync::{LinkExt, SyncRequest, SyncResponse},
    },
};
use crate::{
    command::{applier::Outcome, proposal::Proposal},
    encoding::codec,
    error::Error,
    fuzz::{MessageFuzzer, check_round_trip},
};

pub(crate) const MESSAGES: &[MessageFuzzer] = &[
    MessageFuzzer::new::<SyncRequest>(),
    MessageFuzzer::new::<HandshakeRequest>(),
    MessageFuzzer::new::<ReceiptRequest>(),
    MessageFuzzer::new::<OperationLogEntry>(),
    MessageFuzzer::new::<FinalPrefix>(),
    MessageFuzzer::new::<(Token, Proposal)>(),
    MessageFuzzer::new::<(Token, Bytes)>(),
    MessageFuzzer::new::<Result<SyncDigest, Error>>(),
    MessageFuzzer::new::<Result<HandshakeResponse, Error>>(),
    MessageFuzzer::new::<Result<(Outcome, Token, ReceiptId), Error>>(),
    MessageFuzzer::new::<Result<Option<ReceiptOutcome>, Error>>(),
    MessageFuzzer::new::<Result<Vec<RevocationNotice>, Error>>(),
    MessageFuzzer::new::<RelayRequest>(),
    MessageFuzzer::new::<Result<RelayResponse, Error>>(),
    MessageFuzzer::new::<(SyncRequest, LinkExt)>(),
    MessageFuzzer::new::<Result<SyncResponse, Error>>(),
];

type PaxosReply = Result<PaxosResponse, Error>;

/// Decodes the input as a Paxos request and as a reply. An acceptor also handles the request, and
/// must be able to read back its state afterwards.
pub(crate) fn fuzz_paxos(bytes: &[u8]) -> bool {
    if let Ok(request) = codec::decode::<PaxosRequest>(bytes) {
        let mut acceptor = AcceptorState::default();
        acceptor.handle_request(&request.current, &request);
        assert!(check_round_trip::<AcceptorState>(&codec::encode(&acceptor)));
    }
    check_round_trip::<PaxosRequest>(bytes) | check_round_trip::<PaxosReply>(bytes)
}

/// Returns both phases of a vote to remove a member, and every kind of response.
pub(crate) fn paxos_seeds() -> Vec<Vec<u8>> {
    let current = EventualMembership::initial([(1, "one:1".into()), (2, "two:2".into())].into());
    let mut next = current.clone();
    next.removed = next.nodes.split_off(&2);

    let requests = [None, Some(next.clone())].map(|proposed| {
        codec::encode(&PaxosRequest {
            ballot: (3, 1),
            current: current.clone(),
            proposed,
            removed: [2].into(),
            cluster_id: 7,
        })
    });

    let responses = [
        PaxosResponse::Granted(None),
        PaxosResponse::Granted(Some(((3, 1), next))),
        PaxosResponse::Preempted((4, 2)),
        PaxosResponse::MembershipMismatch(current),
        PaxosResponse::StillRunning(2),
    ];
    let replies = responses.map(|response| codec::encode(&PaxosReply::Ok(response)));
    requests.into_iter().chain(replies).collect()
}

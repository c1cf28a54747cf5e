//! The eventual-mode message types whose decoders are fuzzed. See [`crate::fuzz`].

use bytes::Bytes;

use super::{
    log::{OperationLogEntry, revocation_feed::RevocationNotice},
    membership::handshake::{HandshakeRequest, HandshakeResponse},
    relay::{RelayRequest, RelayResponse},
    replica::{digest::SyncDigest, tentative_log::FinalPrefix},
    requests::{
        receipt::{ReceiptId, ReceiptOutcome, ReceiptRequest},
        token::Token,
    },
    sync::receiver::{SendOnceExt, SyncRequest, SyncRequestExt},
};
use crate::{
    command::{applier::Outcome, proposal::Proposal},
    error::Error,
    fuzz::MessageFuzzer,
};

pub(crate) const MESSAGES: &[MessageFuzzer] = &[
    MessageFuzzer::new::<SyncRequest>(),
    MessageFuzzer::new::<(SyncRequest, SyncRequestExt)>(),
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
    MessageFuzzer::new::<(SyncRequest, SyncRequestExt, SendOnceExt)>(),
    MessageFuzzer::new::<RelayRequest>(),
    MessageFuzzer::new::<Result<RelayResponse, Error>>(),
];

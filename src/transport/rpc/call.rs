//! The [`Rpc`] trait, which ties a request to its reply, and the macro that implements it.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{TryFutureExt, future::MapOk};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    encoding::payload::{self, Encoding},
    error::Error,
    transport::{
        ANY_CLUSTER_ID, BoxFuture, Kind, Lane, Message, Peer, RpcError, Transport, rpc,
        versioned::{self, Versioned},
    },
};

/// A request that knows its wire form and its reply.
pub(crate) trait Rpc: Clone + Send + Sync + 'static {
    type Reply: Send;
    const KIND: Kind;
    /// The [header field](crate::transport::header), unless the caller provides one.
    const HEADER: u128 = 0;
    const FORMAT: Format<Self::Reply>;

    fn body(self) -> Bytes;

    fn message(self) -> Message {
        self.with_header(Self::HEADER)
    }

    /// Builds the message with another header field, such as a client's request ID.
    fn with_header(self, header: u128) -> Message {
        Message { kind: Self::KIND, request: header, body: self.body() }
    }

    /// Sends the request to a node of any cluster.
    fn call<'a>(
        self,
        transport: &'a dyn Transport,
        to: &'a Peer,
        lane: Lane,
        timeout: Duration,
    ) -> Call<'a, Self::Reply> {
        self.call_within(transport, ANY_CLUSTER_ID, to, lane, timeout)
    }

    /// Sends the request, provided that the node belongs to the cluster `cluster_id`.
    fn call_within<'a>(
        self,
        transport: &'a dyn Transport,
        cluster_id: u64,
        to: &'a Peer,
        lane: Lane,
        timeout: Duration,
    ) -> Call<'a, Self::Reply> {
        let call = transport.call(cluster_id, to, lane, self.message(), timeout);
        call.map_ok(|reply| Self::read_reply(&reply))
    }

    /// Encodes the reply to a request with the header field `header`.
    fn reply(header: u128, result: &Result<Self::Reply, Error>) -> Message {
        (Self::FORMAT.encode)(header, result)
    }

    fn read_reply(reply: &Message) -> Result<Self::Reply, Error> {
        (Self::FORMAT.decode)(reply)
    }
}

/// A future of `Result<Result<T, Error>, RpcError>`. The outer error means that no reply arrived,
/// and the inner one is the node's reply.
type Call<'a, T> = MapOk<BoxFuture<'a, Result<Message, RpcError>>, fn(Message) -> Result<T, Error>>;

/// How a reply is encoded.
pub(crate) struct Format<T> {
    encode: fn(u128, &Result<T, Error>) -> Message,
    decode: fn(&Message) -> Result<T, Error>,
}

impl<T: Serialize + DeserializeOwned> Format<T> {
    /// By position, so the type can never change.
    pub(crate) const PLAIN: Self = Self { encode: rpc::reply, decode: rpc::read_reply };

    /// With field names, so that builds with more or fewer fields can decode it.
    pub(crate) const NAMED: Self = Self {
        encode: |header, result| {
            let bytes = result.as_ref().map_err(Error::clone).and_then(|value| {
                payload::write(value, Encoding::MessagePack)
                    .map_err(|error| Error::unavailable(error.to_string()))
            });
            rpc::reply(header, &bytes)
        },
        decode: |reply| {
            payload::read(&rpc::read_reply::<Bytes>(reply)?)
                .map_err(|e| Error::unavailable(format!("failed to decode the reply: {e}")))
        },
    };
}

impl<T: Versioned> Format<T> {
    /// By position, with the fields of the [protocol version](versioned) in the request's header.
    pub(crate) const VERSIONED: Self =
        Self { encode: versioned::reply, decode: versioned::read_reply };
}

/// Defines the RPCs that share a message kind. A row reads
/// `Name { fields } -> Reply, required access, reply format, header field;`.
///
/// Each row becomes a variant of the enum, which is what the server decodes, and a struct of the
/// same name that implements [`Rpc`]. The calling module imports the names that the expansion uses.
macro_rules! rpc_table {
    ($(#[$attribute:meta])* enum $wire:ident in $kind:path; $(
        $(#[$doc:meta])*
        $name:ident $({ $($field:ident: $type:ty),* })?
            -> $reply:ty, $access:ident, $format:ident, $header:expr;
    )*) => {
        $(#[$attribute])*
        #[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
        pub(crate) enum $wire {
            $($name $({ $($field: $type),* })?,)*
        }

        impl $wire {
            pub(crate) fn required_access(&self) -> RequiredAccess {
                match self {
                    $(Self::$name { .. } => $name::ACCESS,)*
                }
            }
        }

        $(
            rpc_table!($(#[$doc])* struct $name $({ $($field: $type),* })?);

            impl $name {
                const ACCESS: RequiredAccess = RequiredAccess::$access;
            }

            impl Rpc for $name {
                type Reply = $reply;
                const KIND: Kind = $kind;
                const HEADER: u128 = $header;
                const FORMAT: Format<$reply> = Format::$format;

                fn body(self) -> Bytes {
                    codec::encode(&$wire::$name $({ $($field: self.$field),* })?).into()
                }
            }
        )*
    };
    ($(#[$doc:meta])* struct $name:ident) => {
        $(#[$doc])*
        #[derive(Clone)]
        pub(crate) struct $name;
    };
    ($(#[$doc:meta])* struct $name:ident { $($field:ident: $type:ty),* }) => {
        $(#[$doc])*
        #[derive(Clone)]
        pub(crate) struct $name { $(pub(crate) $field: $type),* }
    };
}

pub(crate) use rpc_table;

//! The declaration of a call between nodes: its request, its reply, its path and its properties.
//!
//! Each crate lists its calls with [`calls!`](crate::calls!). On the wire, they are ordinary gRPC.

use crate::{MESSAGE_BYTES_MAX, Purpose};

/// A request that gets one reply.
pub trait Call: prost::Message + Default + 'static {
    /// The path and the properties of the call.
    const METHOD: &Method;
    /// The reply to this request.
    type Reply: prost::Message + Default + 'static;
}

/// A request of a call that stays open, and has any number of messages in each direction.
pub trait StreamCall: prost::Message + Default + 'static {
    /// The path and the properties of the call.
    const METHOD: &Method;
    /// A message in the opposite direction.
    type Reply: prost::Message + Default + 'static;
}

/// The path and the properties of a call.
#[derive(Debug)]
pub struct Method {
    /// The gRPC path. Neighbouring releases run in one cluster, so a released path never changes.
    pub path: &'static str,
    /// The connection that carries the call to a member.
    pub purpose: Purpose,
    /// See [`idempotent`](Self::idempotent).
    pub is_idempotent: bool,
    /// See [`batched`](Self::batched).
    pub batch_name: Option<&'static str>,
    pub(crate) is_for_strangers: bool,
    pub(crate) reply_bytes_max: usize,
}

impl Method {
    /// A call between members, on the connection for [`Purpose::Forwarding`], that is never retried.
    pub const fn new(path: &'static str) -> Self {
        Self {
            path,
            purpose: Purpose::Forwarding,
            is_idempotent: false,
            batch_name: None,
            is_for_strangers: false,
            reply_bytes_max: MESSAGE_BYTES_MAX,
        }
    }

    /// Serving the request twice has the same result as serving it once. Only such a call compiles
    /// with the functions that retry.
    pub const fn idempotent(mut self) -> Self {
        self.is_idempotent = true;
        self
    }

    /// The call uses the connection for this purpose.
    pub const fn on(mut self, purpose: Purpose) -> Self {
        self.purpose = purpose;
        self
    }

    /// The call may share a request with others, under this name. That suits the small calls which
    /// one client causes in many partitions.
    pub const fn batched(mut self, name: &'static str) -> Self {
        self.batch_name = Some(name);
        self
    }

    /// The caller needs the cluster secret, but does not have to be a member.
    pub const fn for_strangers(mut self) -> Self {
        self.is_for_strangers = true;
        self
    }

    /// A reply may be larger than [`MESSAGE_BYTES_MAX`].
    pub const fn unlimited_replies(mut self) -> Self {
        self.reply_bytes_max = usize::MAX;
        self
    }
}

/// Implements [`Call`] or [`StreamCall`] for a crate's requests. The functions of
/// [`Method`] may follow each path:
///
/// ```text
/// calls! {
///     impl Call {
///         HideRequest -> HideReply = "/magpie.cluster.v1.Sessions/Hide", idempotent(), on(Waiting);
///     }
/// }
/// ```
#[macro_export]
macro_rules! calls {
    ($(impl $kind:ident {
        $($request:ident -> $reply:ident = $path:literal $(, $property:ident($($value:expr)?))*;)*
    })*) => {
        $($(impl $crate::$kind for $request {
            const METHOD: &$crate::Method = {
                #[allow(unused_imports, reason = "most calls name no purpose")]
                use $crate::Purpose::*;
                &$crate::Method::new($path)$(.$property($($value)?))*
            };
            type Reply = $reply;
        })*)*
    };
}

/// Imports the code that the crate's build script has generated for a package.
#[macro_export]
macro_rules! messages {
    ($visibility:vis use $package:literal) => {
        $visibility use generated::*;
        #[allow(
            missing_docs,
            unreachable_pub,
            unused_qualifications,
            clippy::all,
            clippy::allow_attributes_without_reason,
            clippy::large_types_passed_by_value,
            clippy::or_fun_call,
            clippy::use_self,
            reason = "generated code"
        )]
        mod generated {
            include!(concat!(env!("OUT_DIR"), "/", $package, ".rs"));
        }
    };
}

//! The kinds of checkpoint records.
//!
//! The first byte of a kind says where the checkpoint stores the record: below [`SORTED_KINDS_START`] in the catalog, and from there
//! on in sorted files. The catalog's first bytes are all taken, so its further kinds have two: that of [`Kind::Globals`], whose own
//! key has no ids, and a number from 1 on. See "Adding a record kind" in `CONTRIBUTING.md`.

use restante_proto::Release;
use restante_proto::storage::records::{BACKLOG_KIND, CONTENT_KIND, EXPIRING_KIND, SORTED_KINDS_START};

/// Defines `Kind` from rows in key order. A row has the kind's bytes, the release that added it, and the length of its ids in bytes.
macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = [$($byte:tt),+], $since:ident, id_bytes($ids_length:pat);)+) => {
        /// The type of a record. Kinds are ordered like their keys.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum Kind {
            $($(#[$doc])* $name,)+
        }

        impl Kind {
            #[cfg(test)]
            pub const ALL: &[Self] = &[$(Self::$name),+];

            /// The part of a key between the shard and the ids.
            #[inline]
            pub fn bytes(self) -> &'static [u8] {
                match self {
                    $(Self::$name => &[$($byte),+],)+
                }
            }

            /// The release that added the kind.
            pub fn since(self) -> Release {
                match self {
                    $(Self::$name => Release::$since,)+
                }
            }

            /// Splits a key without its shard into the kind and the ids. `None` if the kind is unknown or the length is wrong.
            pub(super) fn split(key: &[u8]) -> Option<(Self, &[u8])> {
                match key {
                    $([$($byte),+, ids @ ..] if matches!(ids.len(), $ids_length) => Some((Self::$name, ids)),)+
                    _ => None,
                }
            }
        }
    };
}

kinds! {
    Meta = [1], V0_2, id_bytes(0);
    Progress = [2], V0_2, id_bytes(8);
    Connection = [3], V0_3, id_bytes(8);
    Disk = [4], V0_2, id_bytes(16);
    Registration = [5], V0_2, id_bytes(8);
    Inbox = [6], V0_2, id_bytes(8);
    Producer = [7], V0_2, id_bytes(8);
    Will = [8], V0_3, id_bytes(8);
    WillMark = [9], V0_3, id_bytes(32);
    Server = [10], V0_2, id_bytes(0..);
    Retired = [11], V0_2, id_bytes(8);
    Topic = [12], V0_2, id_bytes(8);
    Subscriber = [13], V0_2, id_bytes(16);
    Subscription = [14], V0_2, id_bytes(9..);
    /// An exchange or a binding.
    Routing = [15], V0_3, id_bytes(8);
    Release = [16], V0_3, id_bytes(8);
    Settings = [17], V0_2, id_bytes(8);
    Consumer = [18], V0_2, id_bytes(8);
    Cursor = [19], V0_2, id_bytes(9..);
    Access = [20], V0_2, id_bytes(0);
    Namespace = [21], V0_2, id_bytes(8);
    Role = [22], V0_2, id_bytes(9..);
    User = [23], V0_2, id_bytes(9..);
    Token = [24], V0_2, id_bytes(8);
    Session = [25], V0_2, id_bytes(8);
    LastValue = [26], V0_2, id_bytes(9..);
    Account = [27], V0_2, id_bytes(16);
    Schedule = [28], V0_2, id_bytes(8);
    Globals = [29], V0_3, id_bytes(0);
    LeasePage = [29, 1], V0_4, id_bytes(16);
    // New kinds of the catalog go here, as `[29, 2]`, `[29, 3]` and so on.
    EndedFilters = [30], V0_3, id_bytes(8);
    /// Describes the message state. It is the last kind that a start loads.
    Messages = [31], V0_2, id_bytes(0);
    Run = [SORTED_KINDS_START], V0_2, id_bytes(8);
    Span = [BACKLOG_KIND], V0_2, id_bytes(16);
    Retained = [34], V0_2, id_bytes(16);
    Timer = [35], V0_2, id_bytes(32);
    Annotation = [36], V0_2, id_bytes(16);
    Chain = [37], V0_2, id_bytes(24);
    Ready = [38], V0_2, id_bytes(24);
    Due = [39], V0_2, id_bytes(16);
    IdempotencyKey = [EXPIRING_KIND], V0_2, id_bytes(32);
    Request = [41], V0_2, id_bytes(16);
    Rank = [42], V0_2, id_bytes(24);
    Late = [43], V0_2, id_bytes(24);
    Ended = [44], V0_2, id_bytes(24);
    EndOrder = [45], V0_2, id_bytes(16);
    Tiered = [46], V0_2, id_bytes(16);
    Summaries = [47], V0_3, id_bytes(16);
    Node = [48], V0_3, id_bytes(16);
    DependsOn = [49], V0_3, id_bytes(24);
    Dependent = [50], V0_3, id_bytes(24);
    Mark = [51], V0_3, id_bytes(16);
    UniqueJob = [52], V0_3, id_bytes(24);
    DeadJob = [53], V0_3, id_bytes(24);
    TaskStats = [54], V0_3, id_bytes(16);
    HeldSlots = [55], V0_3, id_bytes(16);
    SlotWaiter = [56], V0_3, id_bytes(32);
    KeptResult = [57], V0_3, id_bytes(16);
    WaitingLetter = [58], V0_3, id_bytes(16);
    Head = [59], V0_3, id_bytes(8);
    ParkedLetter = [60], V0_4, id_bytes(24);
    InLine = [61], V0_4, id_bytes(32);
    CancelledRow = [62], V0_4, id_bytes(24);
    HeldCopy = [63], V0_5, id_bytes(16);
    Contents = [CONTENT_KIND], V0_2, id_bytes(8);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_in_key_order_and_only_globals_is_extended() {
        for pair in Kind::ALL.windows(2) {
            assert!(pair[0].bytes() < pair[1].bytes(), "{pair:?} are not in key order");
        }
        for kind in Kind::ALL {
            assert!(
                matches!(kind.bytes(), [_] | [29, 1..=u8::MAX]),
                "{kind:?} needs one byte, or 29 and a number from 1 on"
            );
        }
    }

    #[test]
    fn kind_of_two_bytes_is_told_from_its_neighbours() {
        kinds! {
            Globals = [29], V0_2, id_bytes(0);
            WithoutIds = [29, 1], V0_3, id_bytes(0);
            WithId = [29, 2], V0_3, id_bytes(8);
            Next = [30], V0_2, id_bytes(8);
        }
        for (kind, ids) in Kind::ALL.iter().zip([&[][..], &[], &[1; 8], &[2; 8]]) {
            assert_eq!(Kind::split(&[kind.bytes(), ids].concat()), Some((*kind, ids)));
        }
        assert_eq!(Kind::WithId.since(), Release::V0_3);
        for key in [&[29, 0][..], &[29, 1, 0], &[29, 2], &[29, 3]] {
            assert_eq!(Kind::split(key), None, "{key:?}");
        }
    }
}

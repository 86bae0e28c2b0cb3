//! The configured sizes up to which collections keep their compact encodings.

use crate::config::id;
use crate::state::State;
use crate::store::types::Limits;
use crate::store::types::hash::HashLimits;
use crate::store::types::list::ListLimits;
use crate::store::types::set::SetLimits;
use crate::store::types::zset::ZSetLimits;

/// The maximum sizes of the small encodings of all types.
pub(crate) fn limits(state: &State) -> Limits {
    Limits {
        list: list_limits(state),
        hash: hash_limits(state),
        set: set_limits(state),
        zset: sorted_set_limits(state),
    }
}

/// The configured limits of the listpacks of lists.
#[inline]
pub(crate) fn list_limits(state: &State) -> ListLimits {
    ListLimits { max_listpack_size: state.config.int(id::LIST_MAX_LISTPACK_SIZE) as i32 }
}

/// The configured limits of the listpack encoding of hashes.
#[inline]
pub(crate) fn hash_limits(state: &State) -> HashLimits {
    HashLimits {
        max_listpack_entries: state.config.size(id::HASH_MAX_LISTPACK_ENTRIES),
        max_listpack_value: state.config.size(id::HASH_MAX_LISTPACK_VALUE),
    }
}

/// The configured limits of the small encodings of sets.
#[inline]
pub(crate) fn set_limits(state: &State) -> SetLimits {
    SetLimits {
        max_intset_entries: state.config.size(id::SET_MAX_INTSET_ENTRIES),
        max_listpack_entries: state.config.size(id::SET_MAX_LISTPACK_ENTRIES),
        max_listpack_value: state.config.size(id::SET_MAX_LISTPACK_VALUE),
    }
}

/// The configured limits of the listpack encoding of sorted sets.
#[inline]
pub(crate) fn sorted_set_limits(state: &State) -> ZSetLimits {
    ZSetLimits {
        max_listpack_entries: state.config.size(id::ZSET_MAX_LISTPACK_ENTRIES),
        max_listpack_value: state.config.size(id::ZSET_MAX_LISTPACK_VALUE),
    }
}

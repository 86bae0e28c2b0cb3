//! What a collection allocates when it doubles. That may be more than the whole reserve, however small the request is.

/// The bytes that a hash table of `T` allocates to take `more` entries; 0 if they fit.
pub fn table_growth<T>(len: usize, capacity: usize, more: usize) -> usize {
    if len + more <= capacity {
        return 0;
    }
    // An eighth of the buckets stays empty, and each has a control byte.
    ((len + more.max(len)) * 8 / 7).next_power_of_two() * (size_of::<T>() + 1)
}

/// The bytes that `list` allocates to take `more` elements; 0 if they fit.
pub fn list_growth<T>(list: &Vec<T>, more: usize) -> usize {
    let needed = list.len() + more;
    if needed <= list.capacity() { 0 } else { needed.max(2 * list.capacity()) * size_of::<T>() }
}

//! [`OrderedSlab`]: an ordered list with removal, and moves to the end, in constant time.

/// An ordered list whose values keep their [`Handle`] while other values are added and removed.
///
/// Handles are positions in memory that depend on the history of the list. They must never
/// influence replicated state. The order of the values may.
#[derive(Clone, Debug)]
pub struct OrderedSlab<T> {
    slots: Vec<Slot<T>>,
    /// The first free slot. Free slots are linked by `after`.
    free: u32,
    front: u32,
    back: u32,
    len: usize,
}

/// Identifies a value in its list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Handle(u32);

#[derive(Clone, Debug)]
struct Slot<T> {
    /// `None` while the slot is free.
    value: Option<T>,
    before: u32,
    after: u32,
}

const NONE: u32 = u32::MAX;

impl<T> Default for OrderedSlab<T> {
    fn default() -> Self {
        Self {
            slots: Vec::new(),
            free: NONE,
            front: NONE,
            back: NONE,
            len: 0,
        }
    }
}

impl<T> OrderedSlab<T> {
    /// Returns the number of values.
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the list has no values.
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Adds a value at the end.
    #[inline(always)]
    pub fn push_back(&mut self, value: T) -> Handle {
        let at = self.take_slot();
        self.link_back(at);
        self.slots[at as usize].value = Some(value);
        Handle(at)
    }

    /// Adds a value at the beginning.
    pub fn push_front(&mut self, value: T) -> Handle {
        let at = self.take_slot();
        let after = self.front;
        self.slots[at as usize] = Slot {
            value: Some(value),
            before: NONE,
            after,
        };
        match self.slots.get_mut(after as usize) {
            Some(slot) => slot.before = at,
            None => self.back = at,
        }
        self.front = at;
        Handle(at)
    }

    /// Returns the position of an empty slot, which counts as used from now on.
    #[inline]
    fn take_slot(&mut self) -> u32 {
        if self.free == NONE {
            self.free = u32::try_from(self.slots.len())
                .ok()
                .filter(|&at| at != NONE)
                .expect("the owner of the list limits its length to less than 2^32");
            self.slots.push(Slot {
                value: None,
                before: NONE,
                after: NONE,
            });
        }
        let at = self.free;
        self.free = self.slots[at as usize].after;
        self.len += 1;
        at
    }

    /// Removes and returns a value. Its handle may identify another value later.
    #[inline]
    pub fn remove(&mut self, handle: Handle) -> T {
        self.unlink(handle.0);
        let slot = &mut self.slots[handle.0 as usize];
        slot.after = self.free;
        self.free = handle.0;
        self.len -= 1;
        slot.value.take().expect(DANGLING)
    }

    /// Makes a value the last one.
    pub fn move_to_back(&mut self, handle: Handle) {
        debug_assert!(self.slots[handle.0 as usize].value.is_some(), "{DANGLING}");
        if self.back != handle.0 {
            self.unlink(handle.0);
            self.link_back(handle.0);
        }
    }

    /// Returns the handle of the first value.
    pub fn front(&self) -> Option<Handle> {
        (self.front != NONE).then_some(Handle(self.front))
    }

    /// Returns the handle of the last value.
    pub fn back(&self) -> Option<Handle> {
        (self.back != NONE).then_some(Handle(self.back))
    }

    /// Returns a value. Panics if it was removed, unless another value has reused its handle.
    pub fn get(&self, handle: Handle) -> &T {
        self.slots[handle.0 as usize]
            .value
            .as_ref()
            .expect(DANGLING)
    }

    /// Returns a value for modification. Panics if it was removed, unless another value has reused
    /// its handle.
    pub fn get_mut(&mut self, handle: Handle) -> &mut T {
        self.slots[handle.0 as usize]
            .value
            .as_mut()
            .expect(DANGLING)
    }

    /// Iterates from the first value to the last.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.handles().map(|handle| self.get(handle))
    }

    /// The handles of all values, from the first to the last.
    pub fn handles(&self) -> impl Iterator<Item = Handle> {
        let after = |handle: &Handle| {
            Some(self.slots[handle.0 as usize].after)
                .filter(|at| *at != NONE)
                .map(Handle)
        };
        std::iter::successors(self.front(), after)
    }

    fn link_back(&mut self, at: u32) {
        let before = self.back;
        let slot = &mut self.slots[at as usize];
        slot.before = before;
        slot.after = NONE;
        match self.slots.get_mut(before as usize) {
            Some(slot) => slot.after = at,
            None => self.front = at,
        }
        self.back = at;
    }

    fn unlink(&mut self, at: u32) {
        let Slot { before, after, .. } = self.slots[at as usize];
        match self.slots.get_mut(before as usize) {
            Some(slot) => slot.after = after,
            None => self.front = after,
        }
        match self.slots.get_mut(after as usize) {
            Some(slot) => slot.before = before,
            None => self.back = before,
        }
    }
}

const DANGLING: &str = "a handle is used only while its value is in the list";

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn slots_are_reused() {
        let mut slab = OrderedSlab::default();
        for round in 0..10 {
            let a = slab.push_back(round);
            let b = slab.push_back(round + 100);
            assert_eq!(slab.remove(a), round);
            assert_eq!(slab.remove(b), round + 100);
        }
        assert_eq!((slab.slots.len(), slab.len()), (2, 0));
        assert_eq!(slab.front(), None);
    }

    proptest! {
        #[test]
        fn behaves_like_a_vec(steps in prop::collection::vec((0..5, any::<prop::sample::Index>()), 0..200)) {
            let mut slab = OrderedSlab::default();
            let mut model: Vec<(Handle, usize)> = Vec::new();
            for (value, (kind, which)) in steps.into_iter().enumerate() {
                match kind {
                    1 if !model.is_empty() => {
                        let (handle, value) = model.remove(which.index(model.len()));
                        prop_assert_eq!(slab.remove(handle), value);
                    }
                    2 if !model.is_empty() => {
                        let moved = model.remove(which.index(model.len()));
                        slab.move_to_back(moved.0);
                        model.push(moved);
                    }
                    3 => model.insert(0, (slab.push_front(value), value)),
                    _ => model.push((slab.push_back(value), value)),
                }
                prop_assert_eq!(slab.len(), model.len());
                prop_assert_eq!(slab.front(), model.first().map(|first| first.0));
                prop_assert!(slab.iter().copied().eq(model.iter().map(|&(_, value)| value)));
                for &(handle, value) in &model {
                    prop_assert_eq!(*slab.get(handle), value);
                }
            }
        }
    }
}

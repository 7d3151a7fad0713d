/// A slab-backed linked list with stable [`Handle`]s and O(1) removal.
///
/// Handle values depend on the list's history, so they must never influence replicated state. The
/// order of the values may.
#[derive(Clone, Debug)]
pub struct OrderedSlab<T> {
    slots: Vec<Slot<T>>,
    free_list_head: u32,
    front: u32,
    back: u32,
    len: usize,
}

/// Identifies a value in its list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Handle(u32);

impl Handle {
    fn new(index: u32) -> Option<Self> {
        match index {
            NONE => None,
            _ => Some(Self(index)),
        }
    }
}

#[derive(Clone, Debug)]
struct Slot<T> {
    value: Option<T>,
    prev: u32,
    next: u32,
}

const NONE: u32 = u32::MAX;

impl<T> Default for OrderedSlab<T> {
    fn default() -> Self {
        Self {
            slots: Vec::new(),
            free_list_head: NONE,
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

    /// Returns whether the list is empty.
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Appends a value.
    #[inline(always)]
    pub fn push_back(&mut self, value: T) -> Handle {
        let index = self.allocate();
        self.link_back(index);
        self.slots[index as usize].value = Some(value);
        Handle(index)
    }

    /// Prepends a value.
    pub fn push_front(&mut self, value: T) -> Handle {
        let index = self.allocate();
        let next = self.front;
        self.slots[index as usize] = Slot {
            value: Some(value),
            prev: NONE,
            next,
        };

        match self.slots.get_mut(next as usize) {
            Some(slot) => slot.prev = index,
            None => self.back = index,
        }
        self.front = index;
        Handle(index)
    }

    /// Takes a slot from the free list, growing the slab if necessary.
    #[inline]
    fn allocate(&mut self) -> u32 {
        if self.free_list_head == NONE {
            self.free_list_head = u32::try_from(self.slots.len())
                .ok()
                .filter(|&index| index != NONE)
                .expect("the list holds fewer than 2^32 values");
            self.slots.push(Slot {
                value: None,
                prev: NONE,
                next: NONE,
            });
        }

        let index = self.free_list_head;
        self.free_list_head = self.slots[index as usize].next;
        self.len += 1;
        index
    }

    /// Removes and returns a value. Its handle may be reused.
    #[inline]
    pub fn remove(&mut self, handle: Handle) -> T {
        self.unlink(handle.0);
        let slot = &mut self.slots[handle.0 as usize];
        slot.next = self.free_list_head;
        self.free_list_head = handle.0;
        self.len -= 1;
        slot.value.take().expect(DANGLING)
    }

    /// Moves a value to the back.
    pub fn move_to_back(&mut self, handle: Handle) {
        debug_assert!(self.slots[handle.0 as usize].value.is_some(), "{DANGLING}");
        if self.back != handle.0 {
            self.unlink(handle.0);
            self.link_back(handle.0);
        }
    }

    /// Returns the handle of the first value.
    pub fn front(&self) -> Option<Handle> {
        Handle::new(self.front)
    }

    /// Returns the handle of the last value.
    pub fn back(&self) -> Option<Handle> {
        Handle::new(self.back)
    }

    /// Returns a value. Panics if the handle's slot is vacant.
    pub fn get(&self, handle: Handle) -> &T {
        self.slots[handle.0 as usize]
            .value
            .as_ref()
            .expect(DANGLING)
    }

    /// Returns a value mutably. Panics if the handle's slot is vacant.
    pub fn get_mut(&mut self, handle: Handle) -> &mut T {
        self.slots[handle.0 as usize]
            .value
            .as_mut()
            .expect(DANGLING)
    }

    /// Iterates over the values, front to back.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.handles().map(|handle| self.get(handle))
    }

    /// Iterates over the handles, front to back.
    pub fn handles(&self) -> impl Iterator<Item = Handle> {
        let next = |handle: &Handle| Handle::new(self.slots[handle.0 as usize].next);
        std::iter::successors(self.front(), next)
    }

    fn link_back(&mut self, index: u32) {
        let prev = self.back;
        let slot = &mut self.slots[index as usize];
        slot.prev = prev;
        slot.next = NONE;
        match self.slots.get_mut(prev as usize) {
            Some(slot) => slot.next = index,
            None => self.front = index,
        }
        self.back = index;
    }

    fn unlink(&mut self, index: u32) {
        let Slot { prev, next, .. } = self.slots[index as usize];
        match self.slots.get_mut(prev as usize) {
            Some(slot) => slot.next = next,
            None => self.front = next,
        }
        match self.slots.get_mut(next as usize) {
            Some(slot) => slot.prev = prev,
            None => self.back = prev,
        }
    }
}

const DANGLING: &str = "dangling handle";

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
        fn behaves_like_a_vec(
            steps in prop::collection::vec((0..5, any::<prop::sample::Index>()), 0..200),
        ) {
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

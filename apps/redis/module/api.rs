//! Safe wrappers of the server's module interface.
//!
//! Only the server creates a [`Context`] or a [`Filter`], as the argument of a callback. It is
//! valid until the callback returns, and no code of this library keeps one.

use std::ffi::{CStr, CString, c_char, c_int, c_long, c_void};
use std::ptr::null_mut;
use std::str::FromStr;
use std::sync::OnceLock;

/// Pointer to an object of the server.
pub(crate) type Handle = *mut c_void;

type OnCommand = extern "C" fn(Context, *const Handle, c_int) -> c_int;
type OnKey = extern "C" fn(Context, c_int, *const c_char, Handle) -> c_int;
type OnEvent = extern "C" fn(Context, ServerEvent, u64, Handle);

#[repr(transparent)]
#[derive(Clone, Copy)]
pub(crate) struct Context(Handle);

/// A command that Redis passes to the module's command filter before it executes the command.
#[repr(transparent)]
#[derive(Clone, Copy)]
pub(crate) struct Filter(Handle);

#[repr(C)]
pub(crate) struct ServerEvent {
    id: u64,
    version: u64,
}

/// A reply to a Redis command.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Value {
    Null,
    Integer(i64),
    String(Vec<u8>),
    /// A floating-point number, as text.
    Score(Vec<u8>),
    Error(Vec<u8>),
    Array(Vec<Self>),
    Set(Vec<Self>),
    /// A map, as alternating keys and values.
    Map(Vec<Self>),
}

impl Value {
    pub(crate) fn error(message: &str) -> Self {
        Self::Error(message.into())
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        if let Self::String(bytes) = self {
            bytes
        } else {
            &[]
        }
    }

    pub(crate) fn items(self) -> Vec<Self> {
        if let Self::Array(items) = self {
            items
        } else {
            Vec::new()
        }
    }
}

macro_rules! functions {
    ($($name:ident($($parameter:tt)*) $(-> $result:ty)?;)*) => {
        #[allow(non_snake_case, reason = "the names of the server")]
        struct Functions {
            $($name: unsafe extern "C" fn($($parameter)*) $(-> $result)?,)*
        }

        impl Functions {
            fn find(get: extern "C" fn(*const u8, Handle) -> c_int) -> Result<Self, &'static str> {
                Ok(Self {$($name: {
                    let mut function: Option<unsafe extern "C" fn($($parameter)*) $(-> $result)?> = None;
                    get(concat!("RedisModule_", stringify!($name), "\0").as_ptr(), (&raw mut function).cast());
                    function.ok_or(stringify!($name))?
                },)*})
            }
        }
    };
}

functions! {
    SetModuleAttribs(Context, *const c_char, c_int, c_int);
    CreateCommand(Context, *const c_char, OnCommand, *const c_char, c_int, c_int, c_int) -> c_int;
    RegisterCommandFilter(Context, extern "C" fn(Filter), c_int) -> Handle;
    SubscribeToKeyspaceEvents(Context, c_int, OnKey) -> c_int;
    SubscribeToServerEvent(Context, ServerEvent, OnEvent) -> c_int;
    CommandFilterArgsCount(Filter) -> c_int;
    CommandFilterArgGet(Filter, c_int) -> Handle;
    CommandFilterArgInsert(Filter, c_int, Handle) -> c_int;
    CreateString(Handle, *const u8, usize) -> Handle;
    FreeString(Handle, Handle);
    StringPtrLen(Handle, *mut usize) -> *const u8;
    Call(Context, *const c_char, *const c_char, ...) -> Handle;
    FreeCallReply(Handle);
    CallReplyType(Handle) -> c_int;
    CallReplyInteger(Handle) -> i64;
    CallReplyLength(Handle) -> usize;
    CallReplyArrayElement(Handle, usize) -> Handle;
    CallReplyStringPtr(Handle, *mut usize) -> *const u8;
    ReplyWithNull(Context) -> c_int;
    ReplyWithLongLong(Context, i64) -> c_int;
    ReplyWithDouble(Context, f64) -> c_int;
    ReplyWithStringBuffer(Context, *const u8, usize) -> c_int;
    ReplyWithError(Context, *const c_char) -> c_int;
    ReplyWithArray(Context, c_long) -> c_int;
    ReplyWithSet(Context, c_long) -> c_int;
    ReplyWithMap(Context, c_long) -> c_int;
    GetSelectedDb(Context) -> c_int;
    SelectDb(Context, c_int) -> c_int;
    GetContextFlags(Context) -> c_int;
    GetNotifyKeyspaceEvents() -> c_int;
    GetServerVersion() -> c_int;
}

static FUNCTIONS: OnceLock<Functions> = OnceLock::new();

fn api() -> &'static Functions {
    FUNCTIONS.get().expect("the server has loaded the module")
}

impl Context {
    /// Looks up the functions of the Redis module API. The error is the name of a missing function.
    pub(crate) fn load(self) -> Result<(), &'static str> {
        // SAFETY: the first field of a context is the function that finds all others.
        let functions = Functions::find(unsafe { *self.0.cast() })?;
        // SAFETY: the name is a C string.
        unsafe {
            (FUNCTIONS.get_or_init(|| functions).SetModuleAttribs)(
                self,
                c"hovercraft".as_ptr(),
                1,
                1,
            )
        };
        Ok(())
    }

    /// Registers `commands`, given as (name, flags), with `run` as their handler. Also registers
    /// `filter`, which sees all commands except those sent through [`Self::call`].
    pub(crate) fn register(
        self,
        commands: &[(&CStr, &CStr)],
        run: OnCommand,
        filter: extern "C" fn(Filter),
    ) -> Result<(), &'static str> {
        const NOT_OWN_CALLS: c_int = 1;
        // SAFETY: names and flags are C strings.
        let is_done = unsafe {
            (api().RegisterCommandFilter)(self, filter, NOT_OWN_CALLS);
            commands.iter().all(|(name, flags)| {
                (api().CreateCommand)(self, name.as_ptr(), run, flags.as_ptr(), 0, 0, 0) == 0
            })
        };
        is_done.then_some(()).ok_or("the command flags of Redis 7")
    }

    pub(crate) fn on_keys(self, classes: c_int, callback: OnKey) {
        // SAFETY: the context is valid.
        unsafe { (api().SubscribeToKeyspaceEvents)(self, classes, callback) };
    }

    pub(crate) fn on_event(self, id: u64, callback: OnEvent) -> Result<(), &'static str> {
        // SAFETY: the context is valid.
        let status = unsafe {
            (api().SubscribeToServerEvent)(self, ServerEvent { id, version: 1 }, callback)
        };
        (status == 0).then_some(()).ok_or("the events of Redis 7")
    }

    /// Executes a Redis command, and returns its reply in the RESP2 protocol version. An error
    /// reply is returned as `Err`.
    pub(crate) fn call(self, command: &[&[u8]]) -> Result<Value, Vec<u8>> {
        let name = CString::new(command[0]).unwrap_or_default();
        // SAFETY: the format `v` takes an array of strings and its length. With `E`, every error is
        // a reply. The reply is copied before it is freed.
        let value = unsafe {
            let create =
                |bytes: &&[u8]| (api().CreateString)(null_mut(), bytes.as_ptr(), bytes.len());
            let strings: Vec<Handle> = command[1..].iter().map(create).collect();
            let reply = (api().Call)(
                self,
                name.as_ptr(),
                c"vE".as_ptr(),
                strings.as_ptr(),
                strings.len(),
            );
            let value = copy(reply);
            (api().FreeCallReply)(reply);
            strings
                .into_iter()
                .for_each(|string| (api().FreeString)(null_mut(), string));
            value
        };
        if let Value::Error(message) = value {
            Err(message)
        } else {
            Ok(value)
        }
    }

    pub(crate) fn reply(self, value: &Value) {
        // SAFETY: the server copies the bytes, and the announced number of items follows.
        unsafe {
            match value {
                Value::Null => (api().ReplyWithNull)(self),
                Value::Integer(number) => (api().ReplyWithLongLong)(self, *number),
                Value::String(bytes) => {
                    (api().ReplyWithStringBuffer)(self, bytes.as_ptr(), bytes.len())
                }
                Value::Score(text) => {
                    (api().ReplyWithDouble)(self, parse(text).unwrap_or(f64::NAN))
                }
                Value::Error(text) => {
                    (api().ReplyWithError)(self, [&text[..], b"\0"].concat().as_ptr().cast())
                }
                Value::Array(items) => (api().ReplyWithArray)(self, items.len() as c_long),
                Value::Set(items) => (api().ReplyWithSet)(self, items.len() as c_long),
                Value::Map(items) => (api().ReplyWithMap)(self, items.len() as c_long / 2),
            };
        }
        if let Value::Array(items) | Value::Set(items) | Value::Map(items) = value {
            items.iter().for_each(|item| self.reply(item));
        }
    }

    pub(crate) fn db(self) -> u8 {
        // SAFETY: the context is valid.
        unsafe { (api().GetSelectedDb)(self) as u8 }
    }

    pub(crate) fn select(self, db: u8) {
        // SAFETY: the context is valid, and the server checks the number.
        unsafe { (api().SelectDb)(self, db.into()) };
    }

    pub(crate) fn is_resp3(self) -> bool {
        const RESP3: c_int = 1 << 22;
        // SAFETY: the context is valid.
        unsafe { (api().GetContextFlags)(self) & RESP3 != 0 }
    }
}

impl Filter {
    pub(crate) fn len(self) -> usize {
        // SAFETY: the filter is valid.
        unsafe { (api().CommandFilterArgsCount)(self) as usize }
    }

    pub(crate) fn argument(&self, at: c_int) -> Option<&[u8]> {
        // SAFETY: the result is null or a string of the command, which outlives the filter.
        unsafe {
            let argument = (api().CommandFilterArgGet)(*self, at);
            (!argument.is_null()).then(|| string(argument))
        }
    }

    pub(crate) fn prepend(self, name: &str) {
        // SAFETY: the command becomes the owner of the new string.
        unsafe {
            (api().CommandFilterArgInsert)(
                self,
                0,
                (api().CreateString)(null_mut(), name.as_ptr(), name.len()),
            )
        };
    }
}

pub(crate) fn is_in_script() -> bool {
    const LUA: c_int = 1;
    // SAFETY: without a context, the function returns the flags of the server.
    unsafe { (api().GetContextFlags)(Context(null_mut())) & LUA != 0 }
}

/// The setting `notify-keyspace-events`, as bits.
pub(crate) fn notified_classes() -> c_int {
    // SAFETY: the function has no preconditions.
    unsafe { (api().GetNotifyKeyspaceEvents)() }
}

/// Version of the server: major, minor, patch.
pub(crate) fn version() -> [u8; 3] {
    // SAFETY: the function has no preconditions.
    let [_, version @ ..] = unsafe { (api().GetServerVersion)() }.to_be_bytes();
    version
}

pub(crate) fn parse<T: FromStr>(text: &[u8]) -> Option<T> {
    str::from_utf8(text).ok()?.parse().ok()
}

/// Makes [`symbol`] search the program and all its libraries. `BEHIND` searches only the libraries
/// that were loaded after this library.
pub(crate) const ANYWHERE: isize = 0;
pub(crate) const BEHIND: isize = -1;

/// Finds the function `name` with `dlsym`. `place` says where to search: `ANYWHERE` in the Redis
/// server and its libraries, or only in the libraries loaded after this module (`BEHIND`).
///
/// # Safety
/// `F` must be the type of a pointer to that function.
pub(crate) unsafe fn symbol<F>(place: isize, name: &CStr) -> Option<F> {
    unsafe extern "C" {
        fn dlsym(place: Handle, name: *const c_char) -> Handle;
    }
    // SAFETY: the name is a C string, and null is the `None` of a function pointer.
    unsafe { std::mem::transmute_copy(&dlsym(place as Handle, name.as_ptr())) }
}

/// Returns the bytes of a string of the Redis module API.
///
/// # Safety
/// The handle is a string that lives for `'a`.
pub(crate) unsafe fn string<'a>(handle: Handle) -> &'a [u8] {
    let mut len = 0;
    // SAFETY: the server returns the bytes of the string and their number.
    unsafe { std::slice::from_raw_parts((api().StringPtrLen)(handle, &raw mut len), len) }
}

/// Returns the bytes of each string in an array of Redis module strings.
///
/// # Safety
///
/// `handles` points to `count` strings that live for `'a`.
pub(crate) unsafe fn strings<'a>(handles: *const Handle, count: c_int) -> Vec<&'a [u8]> {
    // SAFETY: the caller guarantees it.
    (0..count as usize)
        .map(|at| unsafe { string(*handles.add(at)) })
        .collect()
}

/// Copies a reply of the Redis server into an owned value.
///
/// # Safety
/// The handle is a reply that has not been freed.
unsafe fn copy(reply: Handle) -> Value {
    // SAFETY: each function is called for the type of reply that it expects.
    unsafe {
        let bytes = || {
            let mut len = 0;
            std::slice::from_raw_parts((api().CallReplyStringPtr)(reply, &raw mut len), len)
                .to_vec()
        };
        let item = |at| copy((api().CallReplyArrayElement)(reply, at));
        match (api().CallReplyType)(reply) {
            0 => Value::String(bytes()),
            1 => Value::Error(bytes()),
            2 => Value::Integer((api().CallReplyInteger)(reply)),
            3 => Value::Array((0..(api().CallReplyLength)(reply)).map(item).collect()),
            _ => Value::Null,
        }
    }
}

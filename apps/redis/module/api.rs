//! Safe wrappers around the Redis module API.
//!
//! A [`Context`] or [`Filter`] only ever comes from the server, as a callback argument. It's valid
//! until the callback returns, and we never store one.

use std::ffi::{CStr, CString, c_char, c_int, c_long, c_void};
use std::ptr::null_mut;
use std::str::FromStr;
use std::sync::OnceLock;

pub(crate) type Handle = *mut c_void;

type OnCommand = extern "C" fn(Context, *const Handle, c_int) -> c_int;
type OnKey = extern "C" fn(Context, c_int, *const c_char, Handle) -> c_int;
type OnEvent = extern "C" fn(Context, ServerEvent, u64, Handle);

#[repr(transparent)]
#[derive(Clone, Copy)]
pub(crate) struct Context(Handle);

#[repr(transparent)]
#[derive(Clone, Copy)]
pub(crate) struct Filter(Handle);

#[repr(C)]
pub(crate) struct ServerEvent {
    id: u64,
    version: u64,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Value {
    Null,
    Integer(i64),
    String(Vec<u8>),
    Score(Vec<u8>),
    Error(Vec<u8>),
    Array(Vec<Self>),
    Set(Vec<Self>),
    Map(Vec<Self>),
}

impl Value {
    pub(crate) fn error(message: &str) -> Self {
        Self::Error(message.into())
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        match self {
            Self::String(bytes) => bytes,
            _ => &[],
        }
    }

    pub(crate) fn items(self) -> Vec<Self> {
        match self {
            Self::Array(items) => items,
            _ => Vec::new(),
        }
    }
}

macro_rules! functions {
    ($($name:ident($($parameter:tt)*) $(-> $result:ty)?;)*) => {
        #[allow(non_snake_case, reason = "matches the module API")]
        struct Functions {
            $($name: unsafe extern "C" fn($($parameter)*) $(-> $result)?,)*
        }

        impl Functions {
            fn resolve(
                lookup: extern "C" fn(*const u8, Handle) -> c_int,
            ) -> Result<Self, &'static str> {
                Ok(Self {$($name: {
                    let mut function: Option<
                        unsafe extern "C" fn($($parameter)*) $(-> $result)?
                    > = None;
                    let name = concat!("RedisModule_", stringify!($name), "\0");
                    lookup(name.as_ptr(), (&raw mut function).cast());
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
    /// Looks up the API functions and names the module. The error is a missing function's name.
    pub(crate) fn load_api(self) -> Result<(), &'static str> {
        // SAFETY: a context's first field is the API lookup function.
        let functions = Functions::resolve(unsafe { *self.0.cast() })?;
        let functions = FUNCTIONS.get_or_init(|| functions);

        // SAFETY: the name is a C string.
        unsafe { (functions.SetModuleAttribs)(self, c"hovercraft".as_ptr(), 1, 1) };
        Ok(())
    }

    /// Registers each (name, flags) in `commands`, and a `filter` that sees every command except
    /// our own [`Self::call`]s.
    pub(crate) fn register(
        self,
        commands: &[(&CStr, &CStr)],
        handler: OnCommand,
        filter: extern "C" fn(Filter),
    ) -> Result<(), &'static str> {
        const CMDFILTER_NOSELF: c_int = 1;

        // SAFETY: names and flags are C strings.
        let is_registered = unsafe {
            (api().RegisterCommandFilter)(self, filter, CMDFILTER_NOSELF);
            commands.iter().all(|(name, flags)| {
                (api().CreateCommand)(self, name.as_ptr(), handler, flags.as_ptr(), 0, 0, 0) == 0
            })
        };
        if !is_registered {
            return Err("the command flags of Redis 7");
        }
        Ok(())
    }

    pub(crate) fn subscribe_to_keyspace(self, classes: c_int, callback: OnKey) {
        // SAFETY: the context is valid.
        unsafe { (api().SubscribeToKeyspaceEvents)(self, classes, callback) };
    }

    pub(crate) fn subscribe_to_event(self, id: u64, callback: OnEvent) -> Result<(), &'static str> {
        let event = ServerEvent { id, version: 1 };
        // SAFETY: the context is valid.
        let status = unsafe { (api().SubscribeToServerEvent)(self, event, callback) };
        match status {
            0 => Ok(()),
            _ => Err("the events of Redis 7"),
        }
    }

    pub(crate) fn call(self, command: &[&[u8]]) -> Result<Value, Vec<u8>> {
        let name = CString::new(command[0]).unwrap_or_default();

        // SAFETY: the `v` format expects an array of strings and its length, and `E` turns every
        // error into a reply. The reply is copied before it's freed.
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
            let value = copy_reply(reply);

            (api().FreeCallReply)(reply);
            for string in strings {
                (api().FreeString)(null_mut(), string);
            }
            value
        };

        match value {
            Value::Error(message) => Err(message),
            value => Ok(value),
        }
    }

    pub(crate) fn reply(self, value: &Value) {
        // SAFETY: the server copies the bytes, and we follow each length with that many items.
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
            for item in items {
                self.reply(item);
            }
        }
    }

    pub(crate) fn db(self) -> u8 {
        // SAFETY: the context is valid.
        unsafe { (api().GetSelectedDb)(self) as u8 }
    }

    pub(crate) fn select(self, db: u8) {
        // SAFETY: the context is valid, and the server validates `db`.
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

    pub(crate) fn argument(&self, index: c_int) -> Option<&[u8]> {
        // SAFETY: the result is null or one of the command's strings, which outlive the filter.
        unsafe {
            let argument = (api().CommandFilterArgGet)(*self, index);
            if argument.is_null() {
                return None;
            }
            Some(string(argument))
        }
    }

    pub(crate) fn prepend(self, name: &str) {
        // SAFETY: the command takes ownership of the new string.
        unsafe {
            let name = (api().CreateString)(null_mut(), name.as_ptr(), name.len());
            (api().CommandFilterArgInsert)(self, 0, name);
        }
    }
}

pub(crate) fn is_in_script() -> bool {
    const LUA: c_int = 1;
    // SAFETY: a null context is allowed, and yields the server's flags.
    unsafe { (api().GetContextFlags)(Context(null_mut())) & LUA != 0 }
}

pub(crate) fn enabled_notifications() -> c_int {
    // SAFETY: the function has no preconditions.
    unsafe { (api().GetNotifyKeyspaceEvents)() }
}

pub(crate) fn version() -> [u8; 3] {
    // SAFETY: the function has no preconditions.
    let [_, version @ ..] = unsafe { (api().GetServerVersion)() }.to_be_bytes();
    version
}

pub(crate) fn parse<T: FromStr>(text: &[u8]) -> Option<T> {
    str::from_utf8(text).ok()?.parse().ok()
}

pub(crate) const RTLD_DEFAULT: isize = 0;
pub(crate) const RTLD_NEXT: isize = -1;

/// Looks up a function with `dlsym`, in [`RTLD_DEFAULT`] or [`RTLD_NEXT`].
///
/// # Safety
/// `F` must be that function's pointer type.
pub(crate) unsafe fn symbol<F>(scope: isize, name: &CStr) -> Option<F> {
    unsafe extern "C" {
        fn dlsym(scope: Handle, name: *const c_char) -> Handle;
    }

    // SAFETY: `name` is a C string, and a null function pointer transmutes to `None`.
    unsafe { std::mem::transmute_copy(&dlsym(scope as Handle, name.as_ptr())) }
}

/// Borrows the contents of a module string.
///
/// # Safety
/// `handle` must be a string that's valid for `'a`.
pub(crate) unsafe fn string<'a>(handle: Handle) -> &'a [u8] {
    let mut len = 0;
    // SAFETY: the server returns a pointer to `len` bytes.
    unsafe { std::slice::from_raw_parts((api().StringPtrLen)(handle, &raw mut len), len) }
}

/// Borrows the contents of an array of module strings.
///
/// # Safety
/// `handles` must point to `count` strings that are valid for `'a`.
pub(crate) unsafe fn strings<'a>(handles: *const Handle, count: c_int) -> Vec<&'a [u8]> {
    // SAFETY: guaranteed by the caller.
    (0..count as usize)
        .map(|index| unsafe { string(*handles.add(index)) })
        .collect()
}

/// Copies a reply into an owned value.
///
/// # Safety
/// `reply` must be a reply that hasn't been freed.
unsafe fn copy_reply(reply: Handle) -> Value {
    const REPLY_STRING: c_int = 0;
    const REPLY_ERROR: c_int = 1;
    const REPLY_INTEGER: c_int = 2;
    const REPLY_ARRAY: c_int = 3;

    // SAFETY: each accessor is only called on its own reply type.
    unsafe {
        let bytes = || {
            let mut len = 0;
            std::slice::from_raw_parts((api().CallReplyStringPtr)(reply, &raw mut len), len)
                .to_vec()
        };
        let item = |index| copy_reply((api().CallReplyArrayElement)(reply, index));

        match (api().CallReplyType)(reply) {
            REPLY_STRING => Value::String(bytes()),
            REPLY_ERROR => Value::Error(bytes()),
            REPLY_INTEGER => Value::Integer((api().CallReplyInteger)(reply)),
            REPLY_ARRAY => Value::Array((0..(api().CallReplyLength)(reply)).map(item).collect()),
            _ => Value::Null,
        }
    }
}

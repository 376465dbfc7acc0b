//! The interpreter's side: Lua 5.1, with the table `redis` and the conversions of Redis.

use super::{DEPTH_MAX, Input, Output, Token, sha1};
use crate::Reply;
use crate::partition::REPLY_BYTES_MAX;
use bytes::Bytes;
use mlua::chunk::ChunkMode;
use mlua::{Function, Lua, LuaOptions, StdLib, Table, Value, Variadic};
use std::cell::RefCell;
use std::rc::Rc;

/// The memory that a script may take.
const MEMORY_BYTES_MAX: usize = 128 << 20;
/// The memory of a token, beside its text.
const TOKEN_BYTES: usize = 32;

/// Hides what reaches files or loads byte code, and returns a function that runs a script with
/// globals of its own. A second result of that function is a failure that Redis might not have had.
const PRELUDE: &str = r#"
local setfenv, pcall, error, type, tostring, setmetatable, shared = setfenv, pcall, error, type, tostring, setmetatable, _G
local command = redis.pcall
function redis.call(...)
    local reply = command(...)
    if type(reply) == "table" and reply.err then error(reply) end
    return reply
end
function redis.error_reply(text) return { err = text } end
function redis.status_reply(text) return { ok = text } end
function redis.log() end
function redis.replicate_commands() return true end
redis.LOG_DEBUG, redis.LOG_VERBOSE, redis.LOG_NOTICE, redis.LOG_WARNING = 0, 1, 2, 3
for _, name in ipairs { "dofile", "loadfile", "load", "loadstring", "getfenv", "setfenv", "print", "newproxy", "rawset", "_G" } do
    shared[name] = nil
end
local globals = {
    __index = function(_, name)
        return shared[name] or error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
    end,
    __newindex = function() error("Attempt to modify a readonly table", 2) end,
    __metatable = false,
}
for _, name in ipairs { "redis", "string", "table", "math" } do
    shared[name] = setmetatable({}, { __index = shared[name], __newindex = globals.__newindex, __metatable = false })
end
getmetatable("").__metatable = false
return function(script, keys, arguments)
    local has_ended, result = pcall(setfenv(script, setmetatable({ KEYS = keys, ARGV = arguments }, globals)))
    if has_ended or type(result) == "table" and result.err then return result end
    local text = tostring(result)
    local is_lacking = text:find("nonexistent global variable", 1, true) or text:find("attempt to call field", 1, true)
    if is_lacking or text == "not enough memory" then return nil, text end
    return { err = "ERR " .. text }
end
"#;

/// Runs scripts until `exchange` returns nothing. That function sends an output, and waits for the
/// next input. The first output is empty, and says that the interpreter is ready.
///
/// # Errors
/// If Lua cannot start.
pub fn serve(exchange: impl FnMut(Output) -> Option<Input> + 'static) -> Result<(), String> {
    let exchange = Rc::new(RefCell::new(exchange));
    let own = exchange.clone();
    let (lua, runner) = start(
        move |words| match own.borrow_mut()(Output::Command(words)) {
            Some(Input::Reply(reply)) => reply,
            _ => Reply::error("ERR the partition is gone"),
        },
    )
    .map_err(|error| error.to_string())?;
    let mut output = Output::Done(Vec::new());

    loop {
        let Some(input) = exchange.borrow_mut()(output) else {
            return Ok(());
        };

        let mut tokens = Vec::new();

        let ended =
            run(&lua, &runner, input).and_then(|value| flatten(&value, 0, &mut tokens, &mut 0));
        output = match ended {
            Ok(()) => Output::Done(tokens),
            Err(mlua::Error::SyntaxError { message, .. }) => {
                Output::Failed(format!("Error compiling script (new function): {message}"))
            }
            Err(mlua::Error::RuntimeError(message)) => Output::Failed(message),
            Err(other) => Output::Failed(other.to_string()),
        };

        // Lua 5.1 does not collect when it meets its limit, so one script's garbage would make the
        // next one fail.
        if lua.used_memory() > MEMORY_BYTES_MAX / 8 {
            lua.gc_collect().map_err(|error| error.to_string())?;
        }
        lua.gc_restart();
    }
}

fn start(command: impl Fn(Vec<Bytes>) -> Reply + 'static) -> mlua::Result<(Lua, Function)> {
    let lua = Lua::new_with(
        StdLib::TABLE | StdLib::STRING | StdLib::MATH,
        LuaOptions::new(),
    )?;
    lua.set_memory_limit(MEMORY_BYTES_MAX)?;

    let word = |value: &Value| match value {
        Value::String(text) => Some(Bytes::copy_from_slice(&text.as_bytes())),
        Value::Integer(number) => Some(number.to_string().into()),
        Value::Number(number) => Some(number.to_string().into()),
        _ => None,
    };
    let pcall = move |lua: &Lua, values: Variadic<Value>| {
        let reply = match values.iter().map(word).collect::<Option<Vec<Bytes>>>() {
            None => Reply::error("ERR Lua redis lib command arguments must be strings or integers"),
            Some(words) if words.is_empty() => {
                Reply::error("ERR Please specify at least one argument for this redis lib call")
            }
            Some(words) => command(words),
        };
        to_lua(lua, reply)
    };

    let redis = lua.create_table()?;
    redis.set("pcall", lua.create_function(pcall)?)?;
    redis.set(
        "sha1hex",
        lua.create_function(|_, text: mlua::LuaString| Ok(sha1(&text.as_bytes())))?,
    )?;
    lua.globals().set("redis", redis)?;
    let runner = lua.load(PRELUDE).set_name("=pulsar").eval()?;
    Ok((lua, runner))
}

fn run(lua: &Lua, runner: &Function, input: Input) -> mlua::Result<Value> {
    let compile = |source: &[u8]| {
        lua.load(source)
            .set_name("@user_script")
            .set_mode(ChunkMode::Text)
            .into_function()
    };
    let list = |words: Vec<Bytes>| to_lua(lua, Reply::Array(Reply::values(&words)));
    match input {
        Input::Check(source) => compile(&source).map(|_| Value::Nil),
        Input::Run(source, keys, arguments) => {
            let (value, failure): (Value, Option<mlua::LuaString>) =
                runner.call((compile(&source)?, list(keys)?, list(arguments)?))?;
            failure.map_or(Ok(value), |text| {
                Err(mlua::Error::runtime(text.to_string_lossy()))
            })
        }
        Input::Reply(_) => Err(mlua::Error::runtime("no script waits for a reply")),
    }
}

fn to_lua(lua: &Lua, reply: Reply) -> mlua::Result<Value> {
    Ok(match reply {
        Reply::Nil | Reply::NilArray => Value::Boolean(false),
        Reply::Integer(number) => Value::Number(number as f64),
        Reply::Bulk(text) => Value::String(lua.create_string(text)?),
        Reply::Status(text) => Value::Table(lua.create_table_from([("ok", &*text)])?),
        Reply::Error(text) => Value::Table(lua.create_table_from([("err", &*text)])?),
        Reply::Array(items) | Reply::Set(items) | Reply::Map(items) => {
            let list = lua.create_table_with_capacity(items.len(), 0)?;
            for item in items {
                list.raw_push(to_lua(lua, item)?)?;
            }
            Value::Table(list)
        }
    })
}

/// A table can hold the same value many times, so the result needs a limit of its own.
fn flatten(
    value: &Value,
    depth: usize,
    tokens: &mut Vec<Token>,
    bytes: &mut usize,
) -> mlua::Result<()> {
    let field = |table: &Table, name| {
        table
            .raw_get::<Value>(name)
            .ok()?
            .as_string()
            .map(|text| text.to_string_lossy())
    };
    let token = match value {
        Value::Boolean(true) => Token::Integer(1),
        Value::Integer(number) => Token::Integer(*number),
        Value::Number(number) => Token::Integer(*number as i64),
        Value::String(text) => Token::Bulk(Bytes::copy_from_slice(&text.as_bytes())),
        Value::Table(table) => match (field(table, "err"), field(table, "ok")) {
            (Some(text), _) => Token::Error(text),
            (_, Some(text)) => Token::Status(text),
            _ if depth == DEPTH_MAX => {
                return Err(mlua::Error::runtime(format!(
                    "a result may have at most {DEPTH_MAX} levels"
                )));
            }
            _ => {
                tokens.push(Token::Open);
                for item in table.sequence_values() {
                    flatten(&item?, depth + 1, tokens, bytes)?;
                }
                Token::Close
            }
        },
        _ => Token::Nil,
    };

    *bytes += match &token {
        Token::Bulk(text) => TOKEN_BYTES + text.len(),
        Token::Status(text) | Token::Error(text) => TOKEN_BYTES + text.len(),
        _ => TOKEN_BYTES,
    };
    tokens.push(token);

    if *bytes > REPLY_BYTES_MAX {
        Err(mlua::Error::runtime("a result may have at most 64 MiB"))
    } else {
        Ok(())
    }
}

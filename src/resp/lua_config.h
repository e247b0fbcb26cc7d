/* Adapts Lua 5.4 without changing its source. lua.h includes this file after luaconf.h.

   Each source file of Lua defines a macro such as `lvm_c` first, so a section can apply to that file alone.

   To replace a static function, a macro of its name pastes a prefix to its first argument. That begins with `lua_State`
   in the definition, which gets another name, and with `L` in the calls, which go to the replacement. */

#include "lua_doubles.h"
#include "lua_time_limit.h"

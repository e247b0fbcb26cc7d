/* Makes every number that a script can see a double, as in the Lua 5.1 of Redis. Integers remain only as the keys that
   tables store. */

#include <ctype.h>
#include <math.h>
#include <stdio.h>
#include <stdlib.h>

/* Lua appends ".0" if the buffer holds nothing but an integer. A space beyond the returned length prevents that. */
static inline int sloop_format_number(char *buffer, size_t size, double number) {
  int is_short_integer = number != 0 && number > -1e14 && number < 1e14 && number == (long long)number;
  return (is_short_integer ? snprintf(buffer, size, "%lld ", (long long)number)
                           : snprintf(buffer, size, "%.14g ", number)) - 1;
}

#undef lua_number2str
#define lua_number2str(buffer, size, number) sloop_format_number(buffer, size, number)

/* These are rounded like in Lua 5.1. */
#define luai_nummod(L, a, b, result) ((void)L, (result) = (a) - floor((a) / (b)) * (b))
#define luai_numpow(L, a, b) ((void)L, pow(a, b))

/* These files create the results of instructions, of C functions and of folded constants. */
#if defined(lvm_c) || defined(lapi_c) || defined(lobject_c)
#include "lobject.h"

#undef setivalue
#define setivalue(value, integer) setfltvalue(value, (lua_Number)(integer))
#endif

/* These files convert numerals and strings. Lua 5.4 would wrap hexadecimal ones around, and reject `inf` and `nan`. */
#if defined(llex_c) || defined(lvm_c)
#include "lobject.h"

/* Returns the size of the text with its terminator, or 0 if it is not a number. */
static inline size_t sloop_parse_number(const char *text, TValue *value) {
  char *end;
  setfltvalue(value, strtod(text, &end));
  if (end == text) return 0;
  while (isspace((unsigned char)*end)) end++;
  return *end == '\0' ? (size_t)(end - text) + 1 : 0;
}

#define luaO_str2num(text, value) sloop_parse_number(text, value)
#endif

#if defined(lapi_c)
#include "lstate.h"
#include "ltable.h"
#include "lvm.h"

/* Converts the key of `next` to the form in which tables store it, and the following key back. */
static inline int sloop_next(lua_State *L, Table *table, StkId slot) {
  TValue *key = s2v(slot);
  lua_Integer integer;
  if (ttisfloat(key) && luaV_flttointeger(fltvalue(key), &integer, F2Ieq)) {
    val_(key).i = integer;
    settt_(key, LUA_VNUMINT);
  }
  int has_next = luaH_next(L, table, slot);
  if (ttisinteger(key)) setfltvalue(key, (lua_Number)ivalue(key));
  return has_next;
}

#define luaH_next(L, table, slot) sloop_next(L, table, slot)
#endif

#if defined(lvm_c)
#include "ldebug.h"
#include "lvm.h"

/* Starts a numeric loop like Lua 5.1, which allows a step of 0, skips the loop for NaN, and rounds the first value by
   subtracting and adding the step. Returns whether to skip the loop. */
static inline int sloop_forprep(lua_State *L, StkId state) {
  static const char *const names[] = {"initial value", "limit", "step"};
  lua_Number numbers[3];
  for (int i = 0; i < 3; i++) {
    if (!tonumber(s2v(state + i), &numbers[i])) luaG_forerror(L, s2v(state + i), names[i]);
    setfltvalue(s2v(state + i), numbers[i]);
  }
  lua_Number limit = numbers[1], step = numbers[2], first = numbers[0] - step + step;
  setfltvalue(s2v(state), first);
  setfltvalue(s2v(state + 3), first);
  return !(step > 0 ? first <= limit : limit <= first);
}

#define forprep(first, second) SLOOP_FORPREP_##first, second)
#define SLOOP_FORPREP_lua_State replaced_forprep(lua_State
#define SLOOP_FORPREP_L sloop_forprep(L
#endif

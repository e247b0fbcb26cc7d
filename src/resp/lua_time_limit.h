/* Keeps the work between two checks of a script's time short. */

#include <string.h>

/* These files allocate objects, the parts of tables, and the stack. */
#if defined(lgc_c) || defined(ltable_c) || defined(ldo_c)
#include "lmem.h"
#include "lstate.h"

/* The hook of lua.rs checks the time after a number of instructions. One instruction may read the longest string, at
   up to 2 ns per byte, or walk a table or the heap, which is cheaper per byte. Those can only grow by an allocation, so
   each allocation shortens the interval until its instructions can read at most this many bytes. */
#define SLOOP_BYTES_PER_CHECK (512 * 1024)
#define SLOOP_HEAP_DIVISOR 32

/* Filling a block of this size is followed by a check at once, because a rehash may take quadratic time. */
#define SLOOP_LARGE_BLOCK_BYTES 4096

static inline void sloop_on_allocation(lua_State *L, size_t size, int tag) {
  size_t bytes = (tag == LUA_TSTRING ? size : 0) + (gettotalbytes(G(L)) + size) / SLOOP_HEAP_DIVISOR;
  while (L->basehookcount > 1 && L->basehookcount * bytes > SLOOP_BYTES_PER_CHECK) L->basehookcount /= 2;
  if (L->hookcount > L->basehookcount) L->hookcount = L->basehookcount;
  if (size >= SLOOP_LARGE_BLOCK_BYTES) L->hookcount = 1;
}

#define luaM_malloc_(L, size, tag) (sloop_on_allocation(L, size, tag), luaM_malloc_(L, size, tag))
#define luaM_realloc_(L, block, old, size) (sloop_on_allocation(L, size, 0), luaM_realloc_(L, block, old, size))
#endif

#if defined(lvm_c)
#include "ldebug.h"

/* The interpreter counts instructions inline, as Lua 5.1 does. That is valid as long as there is no line hook. */
#define luaG_traceexec(L, pc) (L->hookcount > 1 ? (L->hookcount--, 1) : luaG_traceexec(L, pc))

/* `l_strcmp` would call strcoll and strlen after each zero byte, at 10 ns per byte. This gives the order of the C
   locale in one step. `rl1` and `rl2` are its variables for the lengths, which are equal if it gets to strlen. */
static inline int sloop_compare(const char *a, size_t a_length, const char *b, size_t b_length) {
  int order = memcmp(a, b, a_length < b_length ? a_length : b_length);
  return order != 0 ? order : (a_length > b_length) - (a_length < b_length);
}

#define strcoll(a, b) sloop_compare(a, rl1, b, rl2)
#define strlen(text) rl1
#endif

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

/* Filling a block of this size is followed by a check at once, because a rehash may take long. */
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

#if defined(ltable_c)
#include "ldebug.h"
#include "ltable.h"

/* A rehash is one instruction, and takes quadratic time if the keys collide. It may visit this many nodes of chains,
   which takes about a millisecond. Well-distributed keys need less than half of that in the largest table. */
#define SLOOP_MAX_REHASH_STEPS (1 << 18)
#define SLOOP_COMPARED_BYTES_PER_STEP 64

static Node *mainpositionfromnode(const Table *table, Node *node);

/* Bounds the steps for inserting the key of `entry`, which searches the chain of its position's occupant. */
static inline size_t sloop_insertion_steps(const Table *table, Node *entry) {
  Node *node = mainpositionfromnode(table, entry);
  if (isempty(gval(node))) return 0;
  size_t steps = 1;
  for (node = mainpositionfromnode(table, node); gnext(node) != 0; node += gnext(node)) steps++;
  size_t key_bytes = keytt(entry) == ctb(LUA_VLNGSTR) ? keystrval(entry)->u.lnglen : 0;
  return steps * (1 + key_bytes / SLOOP_COMPARED_BYTES_PER_STEP);
}

/* Moves the entries of a table's old hash part into the table, or drops the rest and fails if that takes too long. */
static inline void sloop_reinsert(lua_State *L, Table *old, Table *table) {
  size_t steps = 0;
  for (int i = 0; i < sizenode(old); i++) {
    Node *entry = gnode(old, i);
    if (isempty(gval(entry))) continue;
    steps += sloop_insertion_steps(table, entry);
    if (steps > SLOOP_MAX_REHASH_STEPS) {
      luaM_freearray(L, old->node, (size_t)sizenode(old));
      luaG_runerror(L, "too many keys collide");
    }
    TValue key;
    getnodekey(L, &key, entry);
    luaH_set(L, table, &key, gval(entry));
  }
}

#define reinsert(first, second, third) SLOOP_REINSERT_##first, second, third)
#define SLOOP_REINSERT_lua_State replaced_reinsert(lua_State
#define SLOOP_REINSERT_L sloop_reinsert(L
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

/* Makes Lua 5.4 turn numbers into text like Redis's Lua 5.1, in which every number is a double. lua.h includes this
   file after luaconf.h. */

#include <stdio.h>

/* Lua appends ".0" if the buffer holds nothing but an integer. A space beyond the returned length prevents that. */
static inline int sloop_format_number(char *buffer, size_t size, double number) {
  int is_short_integer = number != 0 && number > -1e14 && number < 1e14 && number == (long long)number;
  return (is_short_integer ? snprintf(buffer, size, "%lld ", (long long)number)
                           : snprintf(buffer, size, "%.14g ", number)) - 1;
}

#undef lua_number2str
#define lua_number2str(buffer, size, number) sloop_format_number(buffer, size, number)

#undef lua_integer2str
#define lua_integer2str(buffer, size, number) sloop_format_number(buffer, size, (double)(number))

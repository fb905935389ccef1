/* Takes MessagePack items from a buffer. No input makes it read outside of that buffer. */
#include "native.h"

typedef struct {
    const unsigned char *at;
    const unsigned char *end;
} Input;

/* A scalar, or the header of a container. */
typedef struct {
    int kind;
    uint64_t number; /* The bits of a number, the size of a string, or the count of a container. */
    const char *data; /* The content of a string, inside the input. */
} Token;

static inline uint64_t bytes_left(Input *in) {
    return (uint64_t)(in->end - in->at);
}

static inline bool starts_with(Input *in, const char *data, size_t size) {
    return bytes_left(in) >= size && memcmp(in->at, data, size) == 0;
}

/* Skip the bytes `prefix` if they come next, and return whether they did. */
static inline bool take_prefix(Input *in, PyObject *prefix) {
    if (!starts_with(in, PyBytes_AS_STRING(prefix), PyBytes_GET_SIZE(prefix)))
        return false;
    in->at += PyBytes_GET_SIZE(prefix);
    return true;
}

/* Take a token whose number is in the next `width` bytes, big-endian. With a width of 0, it is `number`. */
static inline Status take_number(Input *in, Token *token, int kind, uint64_t number, int width) {
    if (bytes_left(in) < (uint64_t)width)
        return decline();
    for (int at = 0; at < width; at++)
        number = number << 8 | in->at[at];
    in->at += width;
    *token = (Token){.kind = kind, .number = number, .data = (const char *)in->at};
    return DONE;
}

/* The same for a token with content. For an extension, `more` is the byte with its type. */
static inline Status take_string(Input *in, Token *token, int kind, uint64_t size, int width, int more) {
    TRY(take_number(in, token, kind, size, width));
    if (bytes_left(in) < token->number + more)
        return decline();
    in->at += token->number + more;
    return DONE;
}

/* The same for a header. Each item takes at least one byte. */
static inline Status take_header(Input *in, Token *token, int kind, uint64_t count, int width) {
    TRY(take_number(in, token, kind, count, width));
    return bytes_left(in) < token->number ? decline() : DONE;
}

static Status take_long_integer(Input *in, Token *token, int first) {
    int width = 1 << (first & 3);
    bool is_signed = first >= 0xd0;
    bool has_top_bit = bytes_left(in) > 0 && *in->at >= 0x80;
    int kind = !is_signed && has_top_bit && width == 8 ? ITEM_OTHER : ITEM_INT;
    return take_number(in, token, kind, is_signed && has_top_bit ? UINT64_MAX : 0, width);
}

static Status take_fixed_extension(Input *in, Token *token, int first) {
    if (first != 0xd7 || bytes_left(in) == 0 || *in->at != TIME_EXTENSION)
        return take_string(in, token, ITEM_OTHER, 1 << (first - 0xd4), 0, 1);
    in->at++;
    return take_number(in, token, ITEM_TIME, 0, 8);
}

/* Take a token whose first byte, from 0xc0 to 0xdf, only names its format. */
static Status take_by_format(Input *in, Token *token, int first) {
    if (first == 0xc0)
        return take_number(in, token, ITEM_NONE, 0, 0);
    if (first == 0xc1)
        return decline();
    if (first <= 0xc3)
        return take_number(in, token, ITEM_BOOL, first == 0xc3, 0);
    if (first <= 0xc6)
        return take_string(in, token, ITEM_BYTES, 0, 1 << (first - 0xc4), 0);
    if (first <= 0xc9)
        return take_string(in, token, ITEM_OTHER, 0, 1 << (first - 0xc7), 1);
    if (first == 0xca)
        return take_number(in, token, ITEM_OTHER, 0, 4);
    if (first == 0xcb)
        return take_number(in, token, ITEM_FLOAT, 0, 8);
    if (first <= 0xd3)
        return take_long_integer(in, token, first);
    if (first <= 0xd8)
        return take_fixed_extension(in, token, first);
    if (first <= 0xdb)
        return take_string(in, token, ITEM_STR, 0, 1 << (first - 0xd9), 0);
    return take_header(in, token, first <= 0xdd ? ITEM_ARRAY : ITEM_MAP, 0, first & 1 ? 4 : 2);
}

static inline Status take(Input *in, Token *token) {
    if (bytes_left(in) == 0)
        return decline();
    int first = *in->at;
    in->at++;
    if (first >= 0xa0 && first <= 0xbf)
        return take_string(in, token, ITEM_STR, first & 31, 0, 0);
    if (first <= 0x7f || first >= 0xe0)
        return take_number(in, token, ITEM_INT, (uint64_t)(int8_t)first, 0);
    if (first <= 0x9f)
        return take_header(in, token, first <= 0x8f ? ITEM_MAP : ITEM_ARRAY, first & 15, 0);
    return take_by_format(in, token, first);
}

/* Skip one item, with all that it contains. */
static Status skip(Input *in) {
    for (uint64_t pending = 1; pending > 0; pending--) {
        Token token;
        TRY(take(in, &token));
        if (token.kind == ITEM_ARRAY)
            pending += token.number;
        else if (token.kind == ITEM_MAP)
            pending += 2 * token.number;
    }
    return DONE;
}

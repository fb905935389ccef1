/* Appends MessagePack items to a buffer, each in its shortest form. */
#include "native.h"

/* This is twice the limit of a large value. */
enum { OUTPUT_BYTES_MAX = 1 << 24 };

typedef struct {
    char *data; /* Owned; free it with `PyMem_Free`. */
    Py_ssize_t size;
    Py_ssize_t capacity;
} Output;

static Status grow(Output *out, Py_ssize_t more) {
    if (more > OUTPUT_BYTES_MAX - out->size)
        return decline_as_too_large();
    Py_ssize_t capacity = Py_MIN(2 * (out->size + more) + 8192, OUTPUT_BYTES_MAX);
    char *data = PyMem_Realloc(out->data, capacity);
    if (!data) {
        PyErr_NoMemory();
        return FAILED;
    }
    out->data = data;
    out->capacity = capacity;
    return DONE;
}

static inline Status put(Output *out, const char *data, Py_ssize_t size) {
    if (size >= out->capacity - out->size)
        TRY(grow(out, size));
    memcpy(out->data + out->size, data, size);
    out->size += size;
    return DONE;
}

static inline Status put_packed(Output *out, PyObject *bytes) {
    return put(out, PyBytes_AS_STRING(bytes), PyBytes_GET_SIZE(bytes));
}

/* Append the byte `first`, and then the last `width` bytes of `number`, big-endian. */
static inline Status put_number(Output *out, int first, uint64_t number, int width) {
    if (1 + width > out->capacity - out->size)
        TRY(grow(out, 1 + width));
    unsigned char *target = (unsigned char *)out->data + out->size;
    target[0] = (unsigned char)first;
    for (int at = 1; at <= width; at++)
        target[at] = (unsigned char)(number >> 8 * (width - at));
    out->size += 1 + width;
    return DONE;
}

static inline Status put_byte(Output *out, int byte) {
    return put_number(out, byte, 0, 0);
}

/* `first` is the code for a number of one byte. The next codes are for two, four and eight. */
static inline Status put_unsigned(Output *out, int first, uint64_t number) {
    int step = (number > UINT8_MAX) + (number > UINT16_MAX) + (number > UINT32_MAX);
    return put_number(out, first + step, number, 1 << step);
}

static inline Status put_int(Output *out, int64_t number) {
    if (number >= -32 && number < 128)
        return put_byte(out, (int)number);
    if (number > 0)
        return put_unsigned(out, 0xcc, (uint64_t)number);
    int step = (number < INT8_MIN) + (number < INT16_MIN) + (number < INT32_MIN);
    return put_number(out, 0xd0 + step, (uint64_t)number, 1 << step);
}

static inline Status put_float(Output *out, double number) {
    uint64_t bits;
    memcpy(&bits, &number, sizeof bits);
    return put_number(out, 0xcb, bits, 8);
}

static inline Status put_time(Output *out, int64_t millis) {
    TRY(put_byte(out, 0xd7));
    return put_number(out, TIME_EXTENSION, (uint64_t)millis, 8);
}

/* `size` is below 256. */
static inline Status put_extension(Output *out, int type, const char *data, Py_ssize_t size) {
    int step = 0;
    while (1 << step < size)
        step++;
    bool is_fixed = size == 1 << step && size <= 16;
    TRY(is_fixed ? put_byte(out, 0xd4 + step) : put_number(out, 0xc7, size, 1));
    TRY(put_byte(out, type));
    return put(out, data, size);
}

static inline Status put_text(Output *out, const char *text, Py_ssize_t size) {
    TRY(size < 32 ? put_byte(out, 0xa0 | (int)size) : put_unsigned(out, 0xd9, size));
    return put(out, text, size);
}

static inline Status put_bytes_header(Output *out, Py_ssize_t size) {
    return put_unsigned(out, 0xc4, size);
}

/* `kind` is ITEM_ARRAY or ITEM_MAP. */
static inline Status put_header(Output *out, int kind, Py_ssize_t count) {
    if (count < 16)
        return put_byte(out, (kind == ITEM_ARRAY ? 0x90 : 0x80) | (int)count);
    int first = kind == ITEM_ARRAY ? 0xdc : 0xde;
    return count <= UINT16_MAX ? put_number(out, first, count, 2) : put_number(out, first + 1, count, 4);
}

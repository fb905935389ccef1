/* Two scans of packed bytes, which build no objects. */
#include "native.h"

enum { FIXED_TEXT = 0xa0, FIRST_HEAD = 0xc0, NEGATIVE = 0xe0, WORD_BYTES = 4, BLOCK_BYTES = 256 };

/* What follows each head from 0xc0: a length of `length` bytes, `fixed` more bytes, and then that length's bytes. */
static const struct {
    unsigned char length, fixed;
} FOLLOWS[NEGATIVE - FIRST_HEAD] = {
    {0, 0}, {0, 0}, {0, 0}, {0, 0},          /* nil, unused, false, true */
    {1, 0}, {2, 0}, {4, 0},                  /* bytes */
    {1, 1}, {2, 1}, {4, 1},                  /* extensions */
    {0, 4}, {0, 8},                          /* floats */
    {0, 1}, {0, 2}, {0, 4}, {0, 8},          /* unsigned integers */
    {0, 1}, {0, 2}, {0, 4}, {0, 8},          /* signed integers */
    {0, 2}, {0, 3}, {0, 5}, {0, 9}, {0, 17}, /* extensions of a fixed size */
    {1, 0}, {2, 0}, {4, 0},                  /* texts */
    {0, 2}, {0, 4}, {0, 2}, {0, 4},          /* lists and maps, whose items are objects of their own */
};

/* Return how many MessagePack objects start in the bytes, containers and keys included. It validates nothing. */
PyObject *native_count(PyObject *Py_UNUSED(module), PyObject *data) {
    char *start;
    Py_ssize_t size, count = 0;
    if (PyBytes_AsStringAndSize(data, &start, &size) < 0)
        return NULL;
    const unsigned char *bytes = (const unsigned char *)start;
    for (uint64_t at = 0; at < (uint64_t)size; count++) {
        unsigned head = bytes[at++];
        if (head >= FIXED_TEXT && head < FIRST_HEAD)
            at += head - FIXED_TEXT;
        else if (head >= FIRST_HEAD && head < NEGATIVE) {
            uint64_t length = 0;
            for (int left = FOLLOWS[head - FIRST_HEAD].length; left && at < (uint64_t)size; left--)
                length = length << 8 | bytes[at++];
            at += FOLLOWS[head - FIRST_HEAD].fixed + length;
        }
    }
    return PyLong_FromSsize_t(count);
}

/* Return whether the bytes contain a word of four bytes. The inner loop has no branch, so compilers vectorize it. */
PyObject *native_contains(PyObject *Py_UNUSED(module), PyObject *arguments) {
    PyObject *data, *wanted;
    char *bytes, *word;
    Py_ssize_t size, word_size, at = 0;
    if (!PyArg_ParseTuple(arguments, "OO", &data, &wanted) || PyBytes_AsStringAndSize(data, &bytes, &size) < 0 ||
        PyBytes_AsStringAndSize(wanted, &word, &word_size) < 0)
        return NULL;
    if (word_size != WORD_BYTES) {
        PyErr_SetString(PyExc_ValueError, "the word must have four bytes");
        return NULL;
    }
    const char a = word[0], b = word[1], c = word[2], d = word[3];
    for (; size - at >= BLOCK_BYTES + WORD_BYTES - 1; at += BLOCK_BYTES) {
        const char *block = bytes + at;
        unsigned char found = 0;
        for (int i = 0; i < BLOCK_BYTES; i++)
            found |= (block[i] == a) & (block[i + 1] == b) & (block[i + 2] == c) & (block[i + 3] == d);
        if (found)
            Py_RETURN_TRUE;
    }
    for (; size - at >= WORD_BYTES; at++)
        if (!memcmp(bytes + at, word, WORD_BYTES))
            Py_RETURN_TRUE;
    Py_RETURN_FALSE;
}

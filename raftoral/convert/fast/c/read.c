/* Reads a packed value as its declared type, as `readers.py` does. `mode` is only passed on to the delegate. */
#include "input.h"

enum { CACHED_KEY_BITS = 10, CACHED_KEY_BYTES_MAX = 48 };

typedef struct {
    Input in;
    PyObject *delegate;
} Reader;

static PyObject *read_value(Reader *reader, PyObject *plan, long mode, int depth);

static inline PyObject *scalar_of(Token *token) {
    double number;
    switch (token->kind) {
    case ITEM_STR:
        return PyUnicode_DecodeUTF8(token->data, (Py_ssize_t)token->number, NULL);
    case ITEM_INT:
        return PyLong_FromLongLong((int64_t)token->number);
    case ITEM_FLOAT:
        memcpy(&number, &token->number, sizeof number);
        return PyFloat_FromDouble(number);
    case ITEM_BOOL:
        return PyBool_FromLong((long)token->number);
    case ITEM_BYTES:
        return PyBytes_FromStringAndSize(token->data, (Py_ssize_t)token->number);
    case ITEM_TIME:
        return time_of((int64_t)token->number);
    default:
        return Py_NewRef(Py_None);
    }
}

/* Keys repeat, so a cache owns recent ones, which have their hashes. It has only ASCII, whose UTF-8 always exists. */
static PyObject *read_key(Input *in) {
    static PyObject *cache[1 << CACHED_KEY_BITS];
    Token token;
    if (take(in, &token) != DONE)
        return NULL;
    if (token.kind != ITEM_STR) {
        decline();
        return NULL;
    }
    if (token.number > CACHED_KEY_BYTES_MAX)
        return scalar_of(&token);
    uint32_t hash = 0;
    for (uint64_t at = 0; at < token.number; at++)
        hash = hash * 31 + (unsigned char)token.data[at];
    PyObject **cached = &cache[hash * 2654435761u >> (32 - CACHED_KEY_BITS)];
    bool has_size = *cached && (uint64_t)PyUnicode_GET_LENGTH(*cached) == token.number;
    if (has_size && memcmp(PyUnicode_1BYTE_DATA(*cached), token.data, token.number) == 0)
        return Py_NewRef(*cached);
    PyObject *key = scalar_of(&token);
    if (key && (uint64_t)PyUnicode_GET_LENGTH(key) == token.number)
        Py_XSETREF(*cached, Py_NewRef(key));
    return key;
}

static PyObject *read_by_delegate(Reader *reader, PyObject *plan, long mode) {
    const unsigned char *start = reader->in.at;
    if (skip(&reader->in) != DONE)
        return NULL;
    Py_ssize_t size = reader->in.at - start;
    return PyObject_CallFunction(reader->delegate, "Oy#l", AT(plan, PLAN_CONVERT), start, size, mode);
}

/* Read the items of a list or a tuple. An array that is a tagged value is unusual. */
static PyObject *read_list(Reader *reader, PyObject *member, uint64_t count, long mode, int depth) {
    if (count > 0 && starts_with(&reader->in, TAGGED, sizeof TAGGED - 1))
        return NULL;
    PyObject *list = PyList_New(0); /* The collector must never show Python code a list with empty places. */
    for (uint64_t at = 0; list && at < count; at++) {
        PyObject *item = read_value(reader, AT(member, MEMBER_ITEMS), mode, depth + 1);
        if (!item || PyList_Append(list, item) < 0)
            Py_CLEAR(list);
        Py_XDECREF(item);
    }
    if (list && number_at(member, MEMBER_HOW) == TUPLE)
        Py_SETREF(list, PyList_AsTuple(list));
    return list;
}

static PyObject *read_map(Reader *reader, PyObject *member, uint64_t count, long mode, int depth) {
    PyObject *map = PyDict_New();
    for (uint64_t at = 0; map && at < count; at++) {
        PyObject *key = read_key(&reader->in);
        PyObject *item = key ? read_value(reader, plan_of_entry(member, key), mode, depth + 1) : NULL;
        if (!item || PyDict_SetItem(map, key, item) < 0)
            Py_CLEAR(map);
        Py_XDECREF(key);
        Py_XDECREF(item);
    }
    if (map && check_required_keys(member, map) != DONE)
        Py_CLEAR(map);
    return map;
}

/* Fill a row with a record's fields. Other keys than those of the class are UNUSUAL. */
static Status read_fields(Reader *reader, PyObject *record, PyObject *plans, Row *row, long mode, int depth) {
    PyObject *packed_keys = AT(record, RECORD_PACKED_KEYS);
    while (row->count < PyTuple_GET_SIZE(packed_keys)) {
        if (!take_prefix(&reader->in, AT(packed_keys, row->count)))
            return UNUSUAL;
        PyObject *item = read_value(reader, AT(plans, row->count), mode, depth + 1);
        if (!item)
            return FAILED;
        add_entry(row, NULL, item);
    }
    return DONE;
}

/* Read the marks that follow the fields, and give a model's row its `fields_set`. */
static Status read_marks(Input *in, PyObject *member, Row *row) {
    PyObject *record = AT(member, MEMBER_RECORD);
    Token marks = {.kind = ITEM_BYTES};
    bool has_marks = PyBytes_AS_STRING(AT(member, MEMBER_PREFIX))[0] == '\x94'; /* An array of four. */
    if (has_marks)
        TRY(take(in, &marks));
    if (marks.kind != ITEM_BYTES || marks.number > (uint64_t)row->count)
        return UNUSUAL;
    if (AT(record, RECORD_IS_MODEL) != Py_True)
        return DONE;
    row->fields_set = PySet_New(AT(record, RECORD_KEY_SET));
    if (!row->fields_set)
        return FAILED;
    for (uint64_t at = 0; at < marks.number; at++)
        if ((marks.data[at] & UNSET) && PySet_Discard(row->fields_set, AT(AT(record, RECORD_KEYS), at)) < 0)
            return FAILED;
    return DONE;
}

static PyObject *read_record(Reader *reader, PyObject *member, uint64_t count, long mode, int depth) {
    PyObject *record = AT(member, MEMBER_RECORD);
    if (count != (uint64_t)PyTuple_GET_SIZE(AT(record, RECORD_KEYS)))
        return NULL;
    PyObject *plans = PyObject_CallNoArgs(AT(member, MEMBER_FIELDS));
    if (!plans)
        return NULL;
    Row row;
    Status status = open_row(&row, (Py_ssize_t)count);
    if (status == DONE)
        status = read_fields(reader, record, plans, &row, mode, depth);
    if (status == DONE)
        status = read_marks(&reader->in, member, &row);
    PyObject *value = status == DONE ? build(record, &row) : NULL;
    close_row(&row);
    Py_DECREF(plans);
    return value;
}

/* Read what follows a member's prefix. */
static PyObject *read_member(Reader *reader, PyObject *member, long mode, int depth) {
    long how = number_at(member, MEMBER_HOW);
    if (how == KEEP)
        return Py_NewRef(AT(member, MEMBER_CHOICES));
    Token token;
    if (take(&reader->in, &token) != DONE)
        return NULL;
    mode |= number_at(member, MEMBER_MODE);
    if (token.kind == ITEM_MAP && how == MAP)
        return read_map(reader, member, token.number, mode, depth);
    if (token.kind == ITEM_MAP && how == RECORD)
        return read_record(reader, member, token.number, mode, depth);
    if (token.kind == ITEM_ARRAY && (how == LIST || how == TUPLE))
        return read_list(reader, member, token.number, mode, depth);
    if (token.kind == ITEM_STR && how == TEXT)
        return PyObject_CallFunction(AT(member, MEMBER_CONVERT), "s#", token.data, (Py_ssize_t)token.number);
    return NULL;
}

/* Returns NULL only with an exception. */
static PyObject *read_value(Reader *reader, PyObject *plan, long mode, int depth) {
    const unsigned char *start = reader->in.at;
    Token token;
    if (take(&reader->in, &token) != DONE)
        return NULL;
    if (token.kind & number_at(plan, PLAN_SCALARS))
        return scalar_of(&token);
    PyObject *members = AT(plan, PLAN_MEMBERS); /* A list that no longer changes. */
    for (Py_ssize_t at = 0; depth < DEPTH_MAX && at < PyList_GET_SIZE(members); at++) {
        PyObject *member = PyList_GET_ITEM(members, at);
        reader->in.at = start;
        if (!take_prefix(&reader->in, AT(member, MEMBER_PREFIX)))
            continue;
        PyObject *value = read_member(reader, member, mode, depth);
        if (value || PyErr_Occurred())
            return value;
    }
    reader->in.at = start;
    return read_by_delegate(reader, plan, mode);
}

PyObject *native_read(PyObject *Py_UNUSED(module), PyObject *arguments) {
    PyObject *plan;
    PyObject *data;
    long mode;
    Reader reader;
    if (!PyArg_ParseTuple(arguments, "O!SlO", &PyTuple_Type, &plan, &data, &mode, &reader.delegate))
        return NULL;
    reader.in.at = (const unsigned char *)PyBytes_AS_STRING(data);
    reader.in.end = reader.in.at + PyBytes_GET_SIZE(data);
    PyObject *value = read_value(&reader, plan, mode, 0);
    if (value && bytes_left(&reader.in) > 0) {
        Py_CLEAR(value);
        decline();
    }
    return value;
}

/* Packs a value in the form STORED or PLAIN, as `writers.py` does, or in the forms of a call, as `fingerprints.py` does.
 *
 * A function returns UNUSUAL only before it has written anything. `depth` counts the containers around a value.
 */
#include "output.h"

#include <math.h>

static const char ORDER_TAG[] = "\x93" TAGGED "\xa0";

typedef struct {
    Output out;
    int form;
    bool has_defaults; /* Whether a field holds its default, so that the forms SHORT and FULL differ. */
    PyObject *delegate;
} Writer;

static Status write_value(Writer *writer, PyObject *plan, PyObject *value, int depth);

/* In the forms of a call, a whole number is an integer. */
static inline Status write_float(Writer *writer, double number) {
    if (!isfinite(number))
        return UNUSUAL;
    if (writer->form == STORED || writer->form == PLAIN)
        return put_float(&writer->out, number);
    if (fabs(number) >= 0x1p63)
        return UNUSUAL;
    int64_t whole = (int64_t)number;
    return number == (double)whole ? put_int(&writer->out, whole) : put_float(&writer->out, number);
}

/* Anything but one of the `scalars` that needs no tag is UNUSUAL. */
static inline Status write_scalar(Writer *writer, long scalars, PyObject *value) {
    Output *out = &writer->out;
    if (PyUnicode_CheckExact(value) && (scalars & ITEM_STR)) {
        Py_ssize_t size;
        const char *text = PyUnicode_AsUTF8AndSize(value, &size);
        return text ? put_text(out, text, size) : FAILED;
    }
    if (PyLong_CheckExact(value) && (scalars & ITEM_INT)) {
        int overflow;
        long long number = PyLong_AsLongLongAndOverflow(value, &overflow);
        return overflow || number == LLONG_MIN ? UNUSUAL : put_int(out, number);
    }
    if (PyFloat_CheckExact(value) && (scalars & ITEM_FLOAT))
        return write_float(writer, PyFloat_AS_DOUBLE(value));
    if (PyBool_Check(value) && (scalars & ITEM_BOOL))
        return put_byte(out, value == Py_True ? 0xc3 : 0xc2);
    if (value == Py_None && (scalars & ITEM_NONE))
        return put_byte(out, 0xc0);
    if (PyBytes_CheckExact(value) && (scalars & ITEM_BYTES)) {
        TRY(put_bytes_header(out, PyBytes_GET_SIZE(value)));
        return put_packed(out, value);
    }
    if (!(scalars & ITEM_TIME))
        return UNUSUAL;
    int64_t millis;
    TRY(millis_of(value, &millis));
    return put_time(out, millis);
}

static Status write_by_delegate(Writer *writer, PyObject *member, PyObject *value, int depth) {
    PyObject *data = PyObject_CallFunction(writer->delegate, "OOi", AT(member, MEMBER_CONVERT), value, depth);
    if (!data)
        return FAILED;
    Status status = PyBytes_CheckExact(data) ? put_packed(&writer->out, data) : decline();
    Py_DECREF(data);
    return status;
}

/* Write a list or a tuple. */
static Status write_list(Writer *writer, PyObject *member, PyObject *value, int depth) {
    if (!PyList_CheckExact(value) && !PyTuple_CheckExact(value))
        return UNUSUAL;
    Py_ssize_t count = PySequence_Fast_GET_SIZE(value);
    if (count > ITEMS_MAX)
        return UNUSUAL;
    TRY(put_packed(&writer->out, AT(member, MEMBER_PREFIX)));
    TRY(put_header(&writer->out, ITEM_ARRAY, count));
    for (Py_ssize_t at = 0; at < count; at++) {
        if (PySequence_Fast_GET_SIZE(value) != count)
            return decline();
        PyObject *item = Py_NewRef(PySequence_Fast_GET_ITEM(value, at));
        Status status = write_value(writer, AT(member, MEMBER_ITEMS), item, depth + 1);
        Py_DECREF(item);
        TRY(status);
    }
    return DONE;
}

/* The order of UTF-8 bytes is that of code points, by which Python sorts. */
static int compare_keys(const void *first, const void *second) {
    const Entry *one = first;
    const Entry *other = second;
    int order = memcmp(one->text, other->text, Py_MIN(one->size, other->size));
    return order ? order : (one->size > other->size) - (one->size < other->size);
}

/* Open a row with the entries of a dict. Nothing here runs Python code, so the dict cannot change meanwhile. */
static Status take_entries(PyObject *map, Row *row) {
    bool is_usual = PyDict_CheckExact(map) && PyDict_GET_SIZE(map) <= ITEMS_MAX;
    TRY(open_row(row, is_usual ? PyDict_GET_SIZE(map) : 0));
    if (!is_usual)
        return UNUSUAL;
    Py_ssize_t position = 0;
    PyObject *key;
    PyObject *item;
    while (PyDict_Next(map, &position, &key, &item)) {
        if (!PyUnicode_CheckExact(key))
            return UNUSUAL;
        Entry *entry = add_entry(row, Py_NewRef(key), Py_NewRef(item));
        entry->text = PyUnicode_AsUTF8AndSize(key, &entry->size);
        if (!entry->text) {
            PyErr_Clear(); /* The key has a lone surrogate. */
            return UNUSUAL;
        }
    }
    return DONE;
}

static bool is_sorted(Row *row) {
    for (Py_ssize_t at = 1; at < row->count; at++)
        if (compare_keys(&row->entries[at - 1], &row->entries[at]) > 0)
            return false;
    return true;
}

/* Opens `row`, which the caller closes. */
static Status write_map(Writer *writer, PyObject *member, PyObject *value, int depth, Row *row) {
    TRY(take_entries(value, row));
    TRY(check_required_keys(member, value));
    if (!is_sorted(row)) {
        if (writer->form == STORED)
            TRY(put(&writer->out, ORDER_TAG, sizeof ORDER_TAG - 1));
        else
            qsort(row->entries, row->count, sizeof(Entry), compare_keys);
    }
    TRY(put_header(&writer->out, ITEM_MAP, row->count));
    for (Py_ssize_t at = 0; at < row->count; at++) {
        Entry *entry = &row->entries[at];
        TRY(put_text(&writer->out, entry->text, entry->size));
        TRY(write_value(writer, plan_of_entry(member, entry->key), entry->value, depth + 1));
    }
    return DONE;
}

/* Mark a field that holds its default. That is UNUSUAL if the comparison could run the application's code. */
static Status mark_default(Entry *field, PyObject *described) {
    if (described == Py_None)
        return DONE;
    PyObject *constant = AT(described, 0);
    if (field->value == constant) {
        field->mark |= IMPLIED;
        return DONE;
    }
    if (Py_TYPE(field->value) != Py_TYPE(constant))
        return DONE;
    if (AT(described, 1) != Py_True)
        return UNUSUAL;
    int is_equal = PyObject_RichCompareBool(field->value, constant, Py_EQ);
    if (is_equal == 1)
        field->mark |= IMPLIED;
    return is_equal < 0 ? FAILED : DONE;
}

static Status write_field(Writer *writer, PyObject *member, Row *row, Py_ssize_t at, int depth) {
    TRY(put_packed(&writer->out, AT(AT(AT(member, MEMBER_RECORD), RECORD_PACKED_KEYS), at)));
    return write_value(writer, AT(AT(member, MEMBER_FIELDS), at), row->entries[at].value, depth + 1);
}

/* Write the tag, the fields in their declared order, and the marks up to the last one that is set. */
static Status write_stored_record(Writer *writer, PyObject *member, Row *row, int depth) {
    PyObject *record = AT(member, MEMBER_RECORD);
    Py_ssize_t marks = 0;
    for (Py_ssize_t at = 0; at < row->count; at++) {
        int is_set = row->fields_set ? PySet_Contains(row->fields_set, AT(AT(record, RECORD_KEYS), at)) : 1;
        if (is_set < 0)
            return FAILED;
        if (!is_set)
            row->entries[at].mark |= UNSET;
        if (row->entries[at].mark)
            marks = at + 1;
    }
    TRY(put_header(&writer->out, ITEM_ARRAY, marks ? 4 : 3));
    TRY(put_packed(&writer->out, AT(record, RECORD_HEAD)));
    TRY(put_header(&writer->out, ITEM_MAP, row->count));
    for (Py_ssize_t at = 0; at < row->count; at++)
        TRY(write_field(writer, member, row, at, depth));
    if (marks)
        TRY(put_bytes_header(&writer->out, marks));
    for (Py_ssize_t at = 0; at < marks; at++)
        TRY(put_byte(&writer->out, row->entries[at].mark));
    return DONE;
}

/* Write the fields as a sorted map. The form SHORT omits those that hold their defaults. */
static Status write_compared_record(Writer *writer, PyObject *member, Row *row, int depth) {
    Py_ssize_t implied = 0;
    for (Py_ssize_t at = 0; at < row->count; at++)
        implied += row->entries[at].mark == IMPLIED;
    if (implied)
        writer->has_defaults = true;
    bool omits = writer->form == SHORT;
    TRY(put_header(&writer->out, ITEM_MAP, omits ? row->count - implied : row->count));
    for (Py_ssize_t rank = 0; rank < row->count; rank++) {
        Py_ssize_t at = number_at(AT(AT(member, MEMBER_RECORD), RECORD_SORTED), rank);
        if (!omits || row->entries[at].mark != IMPLIED)
            TRY(write_field(writer, member, row, at, depth));
    }
    return DONE;
}

/* Opens `row`, which the caller closes. */
static Status write_record(Writer *writer, PyObject *member, PyObject *value, int depth, Row *row) {
    PyObject *record = AT(member, MEMBER_RECORD);
    TRY(take_apart(record, value, row));
    for (Py_ssize_t at = 0; at < row->count; at++)
        TRY(mark_default(&row->entries[at], AT(AT(record, RECORD_DEFAULTS), at)));
    if (writer->form == STORED)
        return write_stored_record(writer, member, row, depth);
    return write_compared_record(writer, member, row, depth);
}

/* Write a value of an enum or a `Literal`, whose bytes the plan has. */
static Status write_choice(Writer *writer, PyObject *member, PyObject *value, long how) {
    PyObject *key = how == BY_ID ? PyLong_FromVoidPtr(value) : Py_NewRef(value);
    if (!key)
        return FAILED;
    PyObject *data = PyDict_GetItem(AT(member, MEMBER_CHOICES), key); /* Borrowed from the plan. */
    Py_DECREF(key);
    return data ? put_packed(&writer->out, data) : UNUSUAL;
}

/* The text of a decimal that is not finite has "NaN" or "Inf". */
static Status write_decimal(Writer *writer, PyObject *value) {
    PyObject *string = PyObject_Str(value);
    if (!string)
        return FAILED;
    Py_ssize_t size;
    const char *text = PyUnicode_AsUTF8AndSize(string, &size); /* Owned by `string`. */
    Status status = text ? UNUSUAL : FAILED;
    if (text && size <= DECIMAL_LENGTH_MAX && !strpbrk(text, "NI"))
        status = put_extension(&writer->out, DECIMAL_EXTENSION, text, size);
    Py_DECREF(string);
    return status;
}

static Status write_member(Writer *writer, PyObject *member, PyObject *value, int depth) {
    long how = number_at(member, MEMBER_HOW);
    if (how == CALL || depth >= DEPTH_MAX)
        return UNUSUAL;
    if (how == BY_ID || how == BY_VALUE)
        return write_choice(writer, member, value, how);
    if (how == DECIMAL)
        return write_decimal(writer, value);
    if (how == LIST)
        return write_list(writer, member, value, depth);
    Row row;
    Status status = how == MAP ? write_map(writer, member, value, depth, &row)
                               : write_record(writer, member, value, depth, &row);
    close_row(&row);
    return status;
}

/* Never returns UNUSUAL. */
static Status write_value(Writer *writer, PyObject *plan, PyObject *value, int depth) {
    Status status = write_scalar(writer, number_at(plan, PLAN_SCALARS), value);
    if (status != UNUSUAL)
        return status;
    PyObject *member = member_of(AT(plan, PLAN_MEMBERS), value);
    if (!member)
        return FAILED;
    status = write_member(writer, member, value, depth);
    if (status == UNUSUAL)
        status = write_by_delegate(writer, member, value, depth);
    Py_DECREF(member);
    return status;
}

PyObject *native_write(PyObject *Py_UNUSED(module), PyObject *arguments) {
    PyObject *plan;
    PyObject *value;
    Writer writer = {0};
    if (!PyArg_ParseTuple(arguments, "O!OiO", &PyTuple_Type, &plan, &value, &writer.form, &writer.delegate))
        return NULL;
    PyObject *result = NULL;
    if (write_value(&writer, plan, value, 0) == DONE)
        result = Py_BuildValue("y#O", writer.out.data, writer.out.size, writer.has_defaults ? Py_True : Py_False);
    PyMem_Free(writer.out.data);
    return result;
}
